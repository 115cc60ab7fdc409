"""Rules about network ports, and the switches that they share."""
