"""Runs the same command lines with a released program and a new one, and compares what scripts depend on."""
