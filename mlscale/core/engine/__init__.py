"""Execution of independent jobs, such as games x seeds, on one machine or a Ray cluster.

`jobs` defines the interface, and `factory` creates an engine by name. `local` runs each job in its
own process, and `ray` sends the same jobs to a cluster. `work` runs inside a worker, and `attempts`
holds the driver-side state of a job, which both engines share. `job_files` carries a job's output
files to the driver.
"""
