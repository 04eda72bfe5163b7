"""Gossip inside the Transformers `Trainer`, Lightning and Accelerate.

Each module imports only its own framework:

- `transformers.add_gossip` converts a `Trainer`, or an instance of any subclass.
- `lightning.GossipStrategy` replaces the strategy "ddp".
- `accelerate.GossipAccelerator` replaces `Accelerator`.
"""
