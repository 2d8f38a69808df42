//! The pages that `errorfile` and `errorfiles` name. Their text is copied, without the HTTP head.

use super::{HaproxyFile, ProxySection, keyword};
use crate::document::quoted;
use crate::report::DirectiveId;
use crate::{files, keys};

/// The content of an `errorfile`.
pub(super) struct ErrorFile {
    pub(super) status: u16,
    pub(super) kind: Option<String>,
    pub(super) body: String,
}

/// Returns the pages of a proxy that can be read, each with the status that it is for and its line.
pub(super) fn error_pages(
    file: &HaproxyFile<'_>,
    proxy: &ProxySection<'_>,
) -> Vec<(u16, DirectiveId, ErrorFile)> {
    let mut pages = Vec::new();
    for line in proxy.all("errorfile errorfiles") {
        let lines = match &*keyword(line) {
            "errorfile" => vec![line],
            _ => {
                let section = file
                    .report
                    .read(line.id, file.section("http-errors", line.word(1)));
                section
                    .iter()
                    .flat_map(|it| &it.block)
                    .filter(|it| line.words.len() == 2 || line.has(it.word(1)))
                    .collect()
            }
        };
        for line in lines {
            let path = file.directory.find(line.word(2));
            let page = files::read(&path).map(|text| ErrorFile::parse(&text));
            match (line.word(1).parse(), page) {
                _ if line.word(2) == format!("/etc/haproxy/errors/{}.http", line.word(1))
                    && files::read(&path).ok().is_none_or(|it| it.len() < 256) =>
                {
                    file.report.not_needed(
                        line.id,
                        "weir has short pages of its own, as HAProxy's package has",
                    );
                }
                (Ok(status), Ok(Some(page))) => {
                    file.report.carried(line.id);
                    pages.push((status, line.id, page));
                }
                (_, Err(error)) => file.report.missing(
                    line.id,
                    format!("{}: {error}; see error_page", path.display()),
                ),
                _ => file
                    .report
                    .missing(line.id, "the file is no HTTP response; see error_page"),
            }
        }
    }
    pages
}

impl ErrorFile {
    fn parse(text: &str) -> Option<ErrorFile> {
        let text = text.replace("\r\n", "\n");
        let (head, body) = text.split_once("\n\n")?;
        let fields = head.lines().filter_map(|it| it.split_once(':'));
        let mut kinds = fields.filter(|(name, _)| name.eq_ignore_ascii_case("content-type"));
        Some(ErrorFile {
            status: head.split_whitespace().nth(1)?.parse().ok()?,
            kind: kinds.next().map(|(_, value)| value.trim().to_owned()),
            body: keys::without_variables(body),
        })
    }

    /// Returns the key for its media type after a comma, if it has one.
    pub(super) fn content_type(&self) -> String {
        let kind = self.kind.as_deref();
        kind.map_or(String::new(), |it| {
            format!(", content_type = {}", quoted(it))
        })
    }
}
