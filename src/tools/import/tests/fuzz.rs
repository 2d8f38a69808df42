//! Any text gives a message, or a configuration that weir accepts.
//!
//! An input is the main file, and after 0x1e the file `part`. No other file can be read, and no
//! directory listed.

use std::cell::RefCell;
use std::io;
use std::path::Path;

use weir_config::Source;
use weir_fixtures::fuzz::fuzz;

use crate::Imported;
use crate::repair::variable;

const MAIN: &str = "/nonexistent/old";
const PART: &str = "/nonexistent/part";

thread_local! {
    /// The input that takes the place of the file system.
    static INPUT: RefCell<Option<String>> = const { RefCell::new(None) };
}

pub(crate) fn is_running() -> bool {
    INPUT.with_borrow(Option::is_some)
}

pub(crate) fn read(path: &Path) -> io::Result<String> {
    INPUT.with_borrow(|input| {
        let texts = input.iter().flat_map(|input| input.split('\x1e'));
        let mut files = [MAIN, PART].into_iter().zip(texts);
        match files.find(|(name, _)| path == Path::new(name)) {
            Some((_, text)) => Ok(text.to_owned()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    })
}

#[test]
fn fuzz_target_import() {
    fuzz("import", |bytes| {
        INPUT.set(Some(String::from_utf8_lossy(bytes).into_owned()));
        if let Ok(imported) = Imported::new(&[MAIN.into()], &|_| None) {
            let report = format!("{:#}", imported.report);
            if imported.config.is_some() {
                let text = imported.text();
                let source = Source::new("new", &text).complete(variable, &|_, _| Ok(Vec::new()));
                if let Err(errors) = weir_config::load_source(&source) {
                    panic!("{errors}\n{text}\n{report}");
                }
            }
        }
        INPUT.set(None);
    });
}
