"""What `outrider check-resume` loads into the processes of the script that it tests."""
