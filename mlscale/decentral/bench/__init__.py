"""`mlscale decentral bench` and `report`: compare topologies, world sizes and algorithms."""
