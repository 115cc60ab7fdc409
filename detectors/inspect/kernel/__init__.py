"""Analysis of kernel logs, machine by machine."""
