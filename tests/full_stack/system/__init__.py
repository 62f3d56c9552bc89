"""An operating system for simulated programs: time, processes, threads, TCP and disks. It knows nothing of
clusters. `seams.install` puts it under the product."""
