//! The users of a `userlist`, with hashes in place of plain passwords.

use std::fmt::Write as _;

use super::HaproxyFile;
use crate::directive::OldDirective;
use crate::files;
use crate::report::is_among;

/// Returns the users of a list, or those in some of its groups, as `basic_auth` takes them.
pub(super) fn users(
    file: &HaproxyFile<'_>,
    list: &OldDirective,
    groups: &[String],
) -> Option<String> {
    /// Each hash takes some milliseconds.
    const USERS_MAX: usize = 1000;
    const COST: u32 = 8;
    let mut text = String::new();
    let has = |names: Option<&str>, name: &str| {
        names.is_some_and(|it| it.split(',').any(|it| it == name))
    };
    list.children("group")
        .for_each(|it| file.report.carried(it.id));
    for user in list.children("user").take(USERS_MAX) {
        let is_member = |name: &String| {
            let mut lines = list.children("group").filter(|it| it.word(1) == name);
            has(user.after("groups"), name) || lines.any(|it| has(it.after("users"), user.word(1)))
        };
        if !groups.is_empty() && !groups.iter().any(is_member) {
            continue;
        }
        let hash = match (user.after("password"), user.after("insecure-password")) {
            (Some(hash), _) if is_among(hash, "$2* $5$* $6$*") => Some(hash.to_owned()),
            // Otherwise the name of the variable would be the password.
            (_, Some(plain)) if !plain.contains("${") && !plain.is_empty() => {
                file.report
                    .different(user.id, "the new file has a hash of this password");
                let hash = bcrypt::hash_with_salt(plain, COST, files::random()?).ok();
                hash.map(|it| it.format_for_version(bcrypt::Version::TwoY))
            }
            _ => None,
        };
        match hash {
            Some(hash) => {
                file.report.carried(user.id);
                let _ = writeln!(text, "{}:{hash}", user.word(1));
            }
            None => file.report.missing(
                user.id,
                "this user cannot log in; make a hash with htpasswd -B",
            ),
        }
    }
    (!text.is_empty()).then_some(text)
}
