"""The parts of benches/compare. Other scripts use them to start, load and measure a proxy."""
