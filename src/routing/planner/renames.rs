//! Recognizes objects that have only changed their names, so that their state can follow them.
//!
//! An object is renamed if one change removes its name and adds a new name with something that it
//! had: the address of a backend or listener, or a host of a site. Names that exist before and
//! after a change are never paired. Otherwise a server that moves from `blue` to `green` would
//! take its maintenance along, although that may concern only what it did in `blue`.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;

/// Pairs `removed` objects with the `added` ones that continue them, and returns their positions.
///
/// Objects with equal `marks` are paired first, then those that share a mark. Among several
/// candidates the first is taken. The time is linear even if all objects have the same mark.
pub fn find<'o, T, M: Eq + Hash>(
    removed: &'o [T],
    added: &'o [T],
    marks: impl Fn(&'o T) -> Vec<M>,
) -> Vec<(usize, usize)> {
    if removed.is_empty() || added.is_empty() {
        return Vec::new();
    }
    let removed: Vec<Vec<M>> = removed.iter().map(&marks).collect();
    let added: Vec<Vec<M>> = added.iter().map(&marks).collect();
    let mut by_all_marks: HashMap<&[M], VecDeque<usize>> = HashMap::new();
    let mut by_mark: HashMap<&M, VecDeque<usize>> = HashMap::new();
    for (old, marks) in removed.iter().enumerate() {
        if !marks.is_empty() {
            by_all_marks.entry(marks).or_default().push_back(old);
        }
        for mark in marks {
            by_mark.entry(mark).or_default().push_back(old);
        }
    }

    let mut is_paired = vec![false; removed.len()];
    let mut take_first = |candidates: &mut VecDeque<usize>| {
        let old = std::iter::from_fn(|| candidates.pop_front()).find(|old| !is_paired[*old])?;
        is_paired[old] = true;
        Some(old)
    };
    let mut pairs = Vec::new();
    let mut unpaired = Vec::new();
    for (new, marks) in added.iter().enumerate() {
        match by_all_marks.get_mut(&marks[..]).and_then(&mut take_first) {
            Some(old) => pairs.push((old, new)),
            None => unpaired.push(new),
        }
    }
    for new in unpaired {
        let mut marks = added[new].iter();
        let old = marks.find_map(|mark| take_first(by_mark.get_mut(mark)?));
        pairs.extend(old.map(|old| (old, new)));
    }
    pairs
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(removed: &[&str], added: &[&str]) -> Vec<(usize, usize)> {
        find(removed, added, |marks| marks.chars().collect())
    }

    #[test]
    fn objects_are_paired_only_if_they_share_a_mark() {
        assert_eq!(pairs(&["ab", "c", ""], &["", "d", "xb"]), [(0, 2)]);
    }

    #[test]
    fn equal_marks_take_precedence_over_order() {
        assert_eq!(pairs(&["ab"], &["a", "ab"]), [(0, 1)]);
        assert_eq!(pairs(&["ab", "a"], &["a", "ac"]), [(1, 0), (0, 1)]);
    }

    #[test]
    fn no_object_is_continued_twice() {
        assert_eq!(pairs(&["ab"], &["a", "b"]), [(0, 0)]);
        assert_eq!(pairs(&["a", "a"], &["a", "a", "a"]), [(0, 0), (1, 1)]);
    }
}
