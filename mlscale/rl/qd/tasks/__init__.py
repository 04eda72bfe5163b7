"""Quality-diversity tasks, which map genomes to fitness and behavior descriptors."""
