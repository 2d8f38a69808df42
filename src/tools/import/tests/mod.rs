//! Imports of whole files. The results are asked about requests, as `weir explain` does.

pub(crate) mod fuzz;
mod haproxy;
mod hostile;
mod logs;
mod nginx;
mod pairs;

use std::fs;
use std::sync::Arc;

use tempfile::TempDir;
use weir_balance::table::Table;
use weir_base::epoch::Epoch;
use weir_planner::compile::plan;
use weir_planner::discovered::Resolved;
use weir_planner::explain::{HypotheticalRequest, RouteOutcome, explain};
use weir_planner::registry::Registry;

use crate::Imported;
use crate::log::OldRequest;

struct Case {
    imported: Imported,
    table: Arc<Table>,
    directory: TempDir,
}

/// Writes files to a new directory and imports the first. The environment has PORT and PATH.
fn try_import(files: &[(&str, &str)]) -> (Result<Imported, String>, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    let environment = |name: &str| match name {
        "PORT" => Some("8080".to_owned()),
        "PATH" => std::env::var(name).ok(),
        _ => None,
    };
    let imported = Imported::new(&[directory.path().join(files[0].0)], &environment);
    (imported, directory)
}

impl Case {
    #[track_caller]
    fn of(text: &str) -> Case {
        Case::of_files(&[("old", text)])
    }

    #[track_caller]
    fn of_files(files: &[(&str, &str)]) -> Case {
        let (imported, directory) = try_import(files);
        let imported = imported.unwrap();
        let config = imported.config.as_ref();
        let config = config.unwrap_or_else(|| panic!("{}", imported.report));
        let table = plan(
            config,
            &Resolved::default(),
            Epoch(1),
            &mut Registry::new(1),
        )
        .table;
        Case {
            imported,
            table,
            directory,
        }
    }

    /// Returns the outcome of a request: a status with its address, or a group with the target if
    /// that changes. A request is a URL, with a method before it, and `from=ADDRESS` or
    /// `NAME:VALUE` after it.
    fn ask(&self, request: &str) -> String {
        let mut words = request.split(' ').peekable();
        let method = words.next_if(|it| !it.contains('/')).unwrap_or("GET");
        let url = OldRequest::new(method, words.next().unwrap()).unwrap();
        let host = url.host.unwrap_or("any.test");
        let mut sketch = HypotheticalRequest {
            method: method.to_owned(),
            host: host.to_owned(),
            target: url.target.to_owned(),
            fields: vec![("host".to_owned(), host.to_owned())],
            client: "203.0.113.9".parse().ok(),
            is_secure: url.is_tls == Some(true),
            ..HypotheticalRequest::default()
        };
        for word in words {
            match (word.strip_prefix("from="), word.split_once(':')) {
                (Some(address), _) => sketch.client = address.parse().ok(),
                (_, field) => sketch
                    .fields
                    .extend(field.map(|(name, it)| (name.into(), it.into()))),
            }
        }
        let mut listeners = self.table.listeners.iter().flatten();
        let listener = listeners.find(|it| it.config.tls.is_some() == sketch.is_secure);
        let explanation = explain(&self.table, listener.unwrap(), &sketch, 0);
        let RouteOutcome::Group(group) = explanation.outcome else {
            let status = crate::replay::local_status(&explanation);
            let mut added = explanation
                .changes
                .iter()
                .flat_map(|change| &change.response);
            let header = added.find_map(|line| line.strip_prefix("+ Location: "));
            let redirect = explanation
                .response
                .as_ref()
                .and_then(|(_, url)| url.as_deref());
            let location = redirect.or(header).unwrap_or_default();
            return format!("{status} {location}").trim_end().to_owned();
        };
        let mut lines = explanation.changes.iter().flat_map(|it| &it.request);
        let target = lines.find_map(|it| {
            it.strip_prefix("+ ")?
                .strip_suffix(" HTTP/1.1")?
                .split(' ')
                .nth(1)
        });
        let words = [
            Some(self.table.group(group).name()),
            target,
            explanation.access.authentication,
        ];
        words.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }

    /// Checks lines of the form `REQUEST => RESULT`.
    #[track_caller]
    fn expect(&self, lines: &str) {
        for line in lines.lines().filter(|it| !it.trim().is_empty()) {
            let (request, result) = line.trim().split_once(" => ").unwrap();
            assert_eq!(self.ask(request), result, "{request}\n{}", self.all());
        }
    }

    /// Checks that the configuration has some lines.
    #[track_caller]
    fn has(&self, lines: &str) {
        let text = self.imported.text();
        for line in lines.lines().map(str::trim) {
            assert!(text.contains(line), "{line}\n{}", self.all());
        }
    }

    fn repeats_posts(&self) -> bool {
        let config = self.imported.config.as_ref().unwrap();
        config
            .groups
            .iter()
            .any(|group| group.retry.retries_non_idempotent())
    }

    fn all(&self) -> String {
        format!("{}\n{:#}", self.imported.text(), self.imported.report)
    }

    /// Returns the numbers of the lines in a list of the report.
    fn listed(&self, title: &str) -> Vec<usize> {
        let report = format!("{:#}", self.imported.report);
        let list = report
            .split("\n\n")
            .find(|it| it.starts_with(title))
            .unwrap();
        let prefix = format!("  {}/", self.directory.path().display());
        let places = list
            .lines()
            .filter_map(|it| it.strip_prefix(&prefix)?.split(':').nth(1));
        let mut lines: Vec<usize> = places.map(|it| it.parse().unwrap()).collect();
        lines.sort_unstable();
        lines
    }
}
