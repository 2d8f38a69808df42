//! Files that must load: those of the repository, and the output of `to_toml`.

use proptest::prelude::*;
use weir_fixtures::simulated::sweep_size;

use super::*;
use weir_fixtures::any_file::any_file;

#[test]
fn printed_strings_contain_no_variables() {
    let page = serde_json::json!({"body": ["${file:/x} $${A} $B"]});
    let text = sections_to_toml(
        vec![("page".into(), Shown::from_json(&page))],
        &SecretSet::default(),
    );
    let source = Source::new("", &text);
    let source = source.complete(|_| Some("secret".to_owned()), &|_, _| Ok(Vec::new()));
    assert_eq!(to_json(&source).unwrap().0["page"], page);
}

#[test]
fn variable_that_is_not_set_is_an_error_in_json_too() {
    let source = Source::new("", "x = \"${NOT_SET}\"\n");
    let source = source.complete(|_| None, &|_, _| Ok(Vec::new()));
    assert!(to_json(&source).is_err());
}

#[test]
fn date_without_quotes_is_an_error_in_json_and_never_null() {
    let source = Source::new("", "[[group]]\nname = \"a\"\nlabels = [2024-01-01]\n");
    let errors = to_json(&source).unwrap_err().to_string();
    assert!(
        errors.contains("found a date") && errors.contains("quotes"),
        "{errors}"
    );
}

#[test]
fn reference_shows_every_default_as_it_is() {
    let text = reference();
    let uncommented = text
        .lines()
        .filter_map(|line| match line.strip_prefix('#') {
            Some(rest) if rest.starts_with(' ') || rest.is_empty() => None,
            Some(rest) => Some(rest),
            None => Some(line),
        });
    let keys = uncommented.filter(|line| line.contains(" = ")).count();
    assert!(keys > 200, "{keys}");
    assert!(sound(&text).warnings.is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sweep_size(96)))]

    #[test]
    fn the_effective_configuration_loads_to_an_equal_one(text in any_file()) {
        match load(&text, "weir.toml") {
            Ok(config) => {
                let printed = config.to_toml();
                let again = sound(&printed);
                prop_assert_eq!(&again, &config);
                prop_assert_eq!(again.to_toml(), printed);
                prop_assert!(!config.to_toml_without_secrets().contains("0123456789abcdef"));
            }
            Err(found) => {
                let shadowed = |error: &Problem| error.what.starts_with("can never match");
                prop_assert!(found.errors.iter().all(shadowed), "{}\n{}", found, text);
            }
        }
    }

    #[test]
    fn no_text_upsets_the_loader(text in "[\\[\\]a-z=\"0-9. \n{},#]{0,200}") {
        let _ = load(&text, "weir.toml");
    }
}
