"""`mlscale atari study`: trains agents on several Atari games with several seeds."""
