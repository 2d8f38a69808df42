//! libFuzzer target: see `weir_http::fuzz` for the invariants.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weir_http::fuzz::fuzz_http3(data));
