"""The HTTP benchmark harness used by benches/run and benches/scaling."""
