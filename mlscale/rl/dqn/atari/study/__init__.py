"""`mlscale atari study`: agents trained on several games with several seeds."""
