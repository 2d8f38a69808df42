//! Changes that a node without a store will lose.

use parking_lot::Mutex;
use weir_document::ObjectPath;
use weir_state::{AttentionKind, Severity};
use weir_store::Revision;

use super::AttentionList;
use crate::ApiContext;

/// The objects that differ from the file at a revision. Finding them reads all objects.
#[derive(Default)]
pub(crate) struct UnsavedObjects(Mutex<(Revision, Vec<ObjectPath>)>);

pub(super) fn find(list: &mut AttentionList, sources: &ApiContext) {
    let snapshot = sources.node.handle.snapshot();
    if snapshot.store_path.is_some() || !snapshot.document.history().has_manual_changes() {
        return;
    }
    let (revision, objects) = &mut *sources.unsaved.0.lock();
    if *revision != snapshot.revision {
        *revision = snapshot.revision;
        *objects = snapshot.document.edited_since(&snapshot.file);
    }
    let names = match &objects[..] {
        [] => return,
        [only] => only.to_string(),
        [first, others @ ..] => format!("{first} and {} more", others.len()),
    };
    let text = format!("changes to {names} are not saved, so a reload or restart may undo them");
    list.add(Severity::Notice, AttentionKind::UnsavedChanges, text);
}
