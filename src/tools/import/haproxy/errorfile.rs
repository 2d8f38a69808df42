//! The pages of `errorfile` and `errorfiles`. Their text is copied, without the HTTP head.

use super::{HaproxyFile, ProxySection};
use crate::directive::OldDirective;
use crate::document::{InlineTable, quoted};
use crate::report::DirectiveId;
use crate::{files, keys};

pub(super) struct ErrorFile {
    /// The status of the error for which the page is sent.
    pub(super) error: u16,
    pub(super) response: StoredResponse,
    pub(super) from: DirectiveId,
}

pub(super) struct StoredResponse {
    pub(super) status: u16,
    pub(super) content_type: Option<String>,
    pub(super) body: String,
}

/// The pages that come with HAProxy's packages are shorter than this.
const STOCK_PAGE_BYTES_MAX: usize = 256;

/// Returns the pages of a proxy that can be read.
pub(super) fn error_pages(file: &HaproxyFile<'_>, proxy: &ProxySection<'_>) -> Vec<ErrorFile> {
    let mut pages = Vec::new();
    for line in proxy.all(&["errorfile", "errorfiles"]) {
        if line.name() == "errorfile" {
            pages.extend(ErrorFile::read(file, line));
        } else if let Some(section) = file
            .report
            .read(line.id, file.section("http-errors", line.word(1)))
        {
            let entries = section.block.iter();
            let chosen = entries.filter(|entry| line.words.len() == 2 || line.has(entry.word(1)));
            pages.extend(chosen.filter_map(|entry| ErrorFile::read(file, entry)));
        }
    }
    pages
}

impl ErrorFile {
    fn read(file: &HaproxyFile<'_>, line: &OldDirective) -> Option<ErrorFile> {
        let from = line.id;
        let path = file.directory.find(line.word(2));
        let content = files::read(&path);
        let is_stock = line.word(2) == format!("/etc/haproxy/errors/{}.http", line.word(1))
            && !content
                .as_ref()
                .is_ok_and(|text| text.len() >= STOCK_PAGE_BYTES_MAX);
        if is_stock {
            file.report.not_needed(
                from,
                "weir has short pages of its own, like HAProxy's package",
            );
            return None;
        }
        let text = match content {
            Ok(text) => text,
            Err(error) => {
                file.report
                    .missing(from, format!("{}: {error}; see error_page", path.display()));
                return None;
            }
        };
        let Some((error, response)) = line.word(1).parse().ok().zip(StoredResponse::parse(&text))
        else {
            file.report
                .missing(from, "the file is not an HTTP response; see error_page");
            return None;
        };
        file.report.carried(from);
        Some(ErrorFile {
            error,
            response,
            from,
        })
    }

    /// Returns the page as an item of `error_page`.
    pub(super) fn table(&self) -> InlineTable {
        let kind = self.response.content_type.as_deref().map(quoted);
        keys::page_table(self.error, &quoted(&self.response.body), kind)
    }
}

impl StoredResponse {
    fn parse(text: &str) -> Option<StoredResponse> {
        let text = text.replace("\r\n", "\n");
        let (head, body) = text.split_once("\n\n")?;
        let mut headers = head.lines().filter_map(|line| line.split_once(':'));
        let content_type = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-type"));
        Some(StoredResponse {
            status: head.split_whitespace().nth(1)?.parse().ok()?,
            content_type: content_type.map(|(_, value)| value.trim().to_owned()),
            body: keys::without_variables(body),
        })
    }
}
