"""`mlscale decentral plan`: predict the communication cost of topologies before training."""
