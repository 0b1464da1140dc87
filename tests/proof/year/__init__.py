"""The parts of `second_year.py`: the cluster with its faults, the model, and one module for each workload."""
