//! Finds links in Markdown files whose file or anchor does not exist.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Returns the Markdown files below a folder, without build output and hidden folders.
pub(crate) fn pages(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder").flatten() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || name == "target" || name == "node_modules" {
            continue;
        }
        if path.is_dir() {
            found.extend(pages(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        }
    }
    found
}

/// Returns the numbered lines that are not in a fenced block.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut open_fence = 0;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        let fence = line.trim_start().bytes().take_while(|&byte| byte == b'`');
        let length = fence.count();
        let is_prose = open_fence == 0 && length < 3;
        if length >= open_fence.max(3) {
            open_fence = if open_fence == 0 { length } else { 0 };
        }
        is_prose
    })
}

/// Returns the targets of the links and images in a string, with their line numbers.
pub(crate) fn targets(text: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    for (number, line) in prose(text) {
        let without_code: String = line.split('`').step_by(2).collect();
        let inline = without_code.split("](").skip(1);
        let defined = line.strip_prefix('[').and_then(|rest| {
            let (label, target) = rest.split_once("]: ")?;
            (!label.contains([']', '`'])).then_some(target)
        });
        for rest in inline.chain(defined) {
            let target = rest.split([')', ' ']).next().unwrap_or_default();
            found.push((number, target.to_owned()));
        }
    }
    found
}

/// Returns the anchors of a page: those that GitHub and mdBook give its headings, and its own.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (_, line) in prose(text) {
        let written = line.split("<a id=\"").skip(1);
        found.extend(written.filter_map(|rest| Some(rest.split_once('"')?.0.to_owned())));
        let heading = line.strip_prefix('#');
        let Some(title) = heading.and_then(|rest| rest.trim_start_matches('#').strip_prefix(' '))
        else {
            continue;
        };
        let mut slug = title.trim().to_lowercase().replace(' ', "-");
        slug.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
        let mut anchor = slug.clone();
        let mut repeats = 0;
        while !found.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
    found
}

/// Returns the links of a page that lead nowhere, each as `page:line: target`.
pub(crate) fn broken(page: &Path) -> Vec<String> {
    let text = fs::read_to_string(page).expect("a page is UTF-8");
    let own_anchors = anchors(&text);
    let exists = |target: &str| {
        let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
        if file.is_empty() {
            return own_anchors.contains(anchor);
        }
        let path = page.with_file_name(file);
        if anchor.is_empty() {
            return path.exists();
        }
        fs::read_to_string(path).is_ok_and(|text| anchors(&text).contains(anchor))
    };
    let local = targets(&text).into_iter();
    local
        .filter(|(_, target)| !target.contains(':') && !exists(target))
        .map(|(line, target)| format!("{}:{line}: {target}", page.display()))
        .collect()
}
