"""What running a cluster costs: restarts, archives, scrubs, encryption and many groups."""
