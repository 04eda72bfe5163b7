"""Run Atari evaluation episodes: protocols, parallel emulators and worker jobs."""
