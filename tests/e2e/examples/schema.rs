//! A real validator judges configurations by `weir config schema`; `schema.py` has the cases.

use crate::support::tool::{cached, run};

#[test]
#[ignore = "needs schemathesis"]
fn schema_accepts_what_weir_accepts_and_rejects_typical_errors() {
    // The validator, jsonschema-rs, is installed with schemathesis.
    let python = cached("WEIR_SCHEMA_PYTHON", "schemathesis/bin/python");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/examples/schema.py");
    run(&python, &[script, env!("CARGO_BIN_EXE_weir")]);
}
