//! Attempts at backup backends.

use super::*;

#[test]
fn hedge_never_goes_to_a_backup_but_a_retry_does() {
    let mut case = Case::with(2, |index, backend| {
        backend.tier = crate::table::Tier::new(index as u8, 0)
    });
    assert_eq!(case.send().backend, BackendIndex(0));
    assert!(case.hedge().is_none());
    case.begin();
    assert_eq!(case.send_in_vain(), BackendIndex(0));
    assert_eq!(case.send().backend, BackendIndex(1));
}
