"""The parts of benches/compare. Other scripts use them to start a proxy, load it and count its CPU."""
