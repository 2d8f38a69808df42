//! Drafts of configuration objects: JSON whose keys are checked when the crate is built.
//!
//! Each macro first takes the path of a section, such as `"site.route"`. A key that `config` does
//! not declare there breaks the build.

/// Returns the name of a key.
macro_rules! key {
    ($section:expr, $key:literal) => {{
        const _: () = assert!(
            weir_config::declares($section, $key),
            concat!("unknown key ", $key)
        );
        $key
    }};
}

/// Like `json!`, for a table of the configuration or a list of them.
macro_rules! table {
    ($section:literal, $json:tt) => {{
        check_keys!($section, $json);
        serde_json::json!($json)
    }};
}

/// Like `table!`, but returns a `Section` without the keys that are null or empty.
macro_rules! draft {
    ($section:literal, $json:tt) => {
        $crate::objects::section(table!($section, $json))
    };
}

macro_rules! check_keys {
    ($section:expr, [$({ $($keys:tt)* }),+ $(,)?]) => {
        $(check_keys!($section, { $($keys)* });)+
    };
    ($section:expr, { $key:literal: $value:tt $(, $($rest:tt)*)? }) => {
        let _ = key!($section, $key);
        check_keys!(concat!($section, ".", $key), $value);
        check_keys!($section, { $($($rest)*)? });
    };
    ($section:expr, { $key:literal: $value:expr $(, $($rest:tt)*)? }) => {
        check_keys!($section, { $key: null $(, $($rest)*)? });
    };
    ($section:expr, $value:tt) => {};
}
