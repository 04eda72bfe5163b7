"""`mlscale decentral train`: decentralized data-parallel training with gossip averaging."""
