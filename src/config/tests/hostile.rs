//! What an attacker could write into a store or a file of backends: none of it takes long to read,
//! although a few hundred kilobytes once took minutes or gigabytes.

use rustix::time::{ClockId, clock_gettime};
use weir_fixtures::fuzz::fuzz;

use super::*;
use crate::problem::nearest;

/// Far more CPU time than any of the strings needs, even without optimisation.
const LIMIT: Duration = Duration::from_secs(20);

/// Returns the result of `work`; fails if that takes too much CPU time.
fn in_time<T>(name: &str, work: impl FnOnce() -> T) -> T {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
    let before = cpu_time();
    let result = work();
    let used = cpu_time().saturating_sub(before);
    assert!(used < LIMIT, "{name}: {used:?}");
    result
}

/// Returns the strings for the numbers below `count`, joined.
fn each(count: usize, text: impl Fn(usize) -> String) -> String {
    (0..count).map(text).collect()
}

/// Returns a file with a route that has these lines.
fn routed(lines: &str) -> String {
    format!("{LISTENER}[[site.route]]\n{lines}\ngroup = \"app\"\n{GROUP}")
}

#[test]
fn the_first_hundred_errors_are_kept_and_the_others_are_counted() {
    let unknown = each(150, |number| format!("polcy{number} = 1\n"));
    let found = load(&format!("{unknown}{LISTENER}{GROUP}"), "weir.toml").unwrap_err();
    assert_eq!((found.errors.len(), found.more), (100, 50));
    assert!(found.errors.iter().all(|error| !error.fix.is_empty()));
    assert!(found.to_string().ends_with("\nfurther errors: 50"));
}

#[test]
fn long_word_has_no_hint_and_is_shortened_in_the_message() {
    let long = "listenr".repeat(1 << 17);
    assert_eq!(nearest(&long, ["listener"]), None);
    assert_eq!(nearest("listener", [&*long]), None);
    for text in [
        format!("{long} = 1\n{LISTENER}{GROUP}"),
        format!("{LISTENER}{GROUP}policy = \"{long}\"\n"),
    ] {
        let error = in_time("a long word", move || load(&text, "").unwrap_err());
        let told = error.to_string();
        assert!(told.len() < 5000 && told.contains("[...]"), "{told}");
    }
}

#[test]
#[ignore = "takes a while"]
fn configuration_with_thousands_of_errors_is_rejected_in_time() {
    let name = |number: usize| format!("{number:030}");
    let strangers = each(1000, |number| {
        let listener = LISTENER.replace("web", &name(number));
        listener.replace("app", &format!("{number:029}x"))
    });
    let groups = each(1000, |number| GROUP.replace("app", &name(number)));
    // Each counts with 16 KiB. Without optimisation, the library needs milliseconds for any one.
    let expressions = each(4000, |number| format!("'\\w{{50}}{number}',"));
    let expressions = format!("[[site.route]]\npath_regex = [{expressions}]\ngroup = \"app\"\n");
    let inner = each(10_000, |number| {
        format!("{{ from = \"a{number}\", to = \"a{number}a\", group = \"app\" }},")
    });
    let outer = "z".repeat(1 << 18);
    for (name, text) in [
        (
            "unknown keys",
            each(100_000, |number| format!("k{number} = 1\n")),
        ),
        ("unknown groups", format!("{strangers}{groups}")),
        (
            "expressions",
            format!("{LISTENER}{}{GROUP}", expressions.repeat(20)),
        ),
        (
            "ranges",
            format!(
                "{LISTENER}{GROUP}[[shard]]\nname = \"s\"\nkey = {{ host = true }}\n\
                 ranges = [{{ from = \"\", to = \"{outer}\", group = \"app\" }}, {inner}]\n"
            ),
        ),
    ] {
        in_time(name, move || load(&text, "weir.toml").expect_err(name));
    }
}

#[test]
#[ignore = "takes a while"]
fn configuration_with_thousands_of_conditions_is_read_in_time() {
    let list = |text: &str| each(4000, |number| format!("\"{text}{number}\","));
    let routes = format!("host = [{}]\npath = [{}]", list("a"), list("/a"));
    let labels = |end: &str| {
        let labels = each(31, |number| format!("\"label{number}\","));
        format!("[{labels}\"{end}\"]")
    };
    let requiring = each(2000, |number| {
        let required = labels(&format!("x={number}"));
        format!("path = \"/{number}\"\nrequire = {required}\ngroup = \"app\"\n[[site.route]]\n")
    });
    let backends = each(4000, |number| {
        let labels = labels(&format!("x={number}"));
        let address = format!("10.0.{}.{}:80", number / 250, number % 250);
        format!("[[group.backend]]\naddress = \"{address}\"\nlabels = {labels}\n")
    });
    for (name, text) in [
        ("hosts and paths", routed(&routes)),
        (
            "labels",
            format!("{}{backends}", routed(&format!("{requiring}path = \"/\""))),
        ),
    ] {
        in_time(name, move || sound(&text));
    }
}

#[test]
#[ignore = "takes a while"]
fn hostile_file_of_backends_is_rejected_in_time() {
    let unknown = each(200_000, |_| "\"\":0,".to_owned());
    let twice = each(200_000, |_| "\"id\":0,".to_owned());
    for (name, form, text) in [
        (
            "numbers",
            MembersForm::Json,
            format!("[{}0]", "0,".repeat(1 << 20)),
        ),
        (
            "keys",
            MembersForm::Json,
            format!("[{{{unknown}{twice}\"id\":0}}]"),
        ),
        (
            "sections",
            MembersForm::Toml,
            each(200_000, |number| format!("k{number}=1\n")),
        ),
        ("lines", MembersForm::Toml, "bind x\n".repeat(200_000)),
    ] {
        let found = in_time(name, move || load_members(&text, "", form).expect_err(name));
        assert!(found.errors.len() == 100 && found.more > 1000, "{name}");
    }
}

#[test]
fn fuzz_target_config() {
    fuzz("config", |bytes| {
        match load(&String::from_utf8_lossy(bytes), "weir.toml") {
            Ok(config) => drop(advice(&config)),
            Err(errors) => assert!(!errors.to_string().is_empty()),
        }
    });
}
