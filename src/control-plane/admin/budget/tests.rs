//! Tests of turns, of work whose client leaves, and of the share of each role.

use std::sync::mpsc;
use std::task::{Context, Waker};

use axum::response::IntoResponse as _;
use tokio::sync::oneshot;

use super::*;
use crate::tests::context;

fn budget(sources: &Arc<ApiContext>, role: AdminRole) -> Budget {
    Budget::new(sources, role, PeerWait::default())
}

fn has_to_wait(budget: &Budget) -> bool {
    let mut cx = Context::from_waker(Waker::noop());
    pin!(budget.take_turn()).poll(&mut cx).is_pending()
}

#[tokio::test]
async fn abandoned_work_is_told_to_stop_and_keeps_its_turn_until_it_has() {
    let sources = Arc::new(context().0);
    let first = AbandonOnDrop(budget(&sources, AdminRole::Viewer));
    let (started, has_started) = oneshot::channel();
    let (resume, resumed) = mpsc::channel();
    let (report, reported) = oneshot::channel();
    let request = tokio::spawn(async move {
        first.0.take_turn().await;
        let working = first.0.run(move |budget| {
            started.send(budget.check()).unwrap();
            resumed.recv().unwrap();
            report.send(budget.check()).unwrap();
        });
        working.await
    });
    assert_eq!(has_started.await.unwrap(), Ok(()));
    request.abort();
    request.await.unwrap_err();

    let second = budget(&sources, AdminRole::Viewer);
    assert!(has_to_wait(&second));
    assert!(!has_to_wait(&budget(&sources, AdminRole::Operator)));
    assert_eq!(second.reserve(SMALL_BYTES).await, Ok(()));
    let upload = budget(&sources, AdminRole::Viewer);
    let mut cx = Context::from_waker(Waker::noop());
    assert!(pin!(upload.reserve(200_000)).poll(&mut cx).is_pending());
    resume.send(()).unwrap();
    assert_eq!(reported.await.unwrap(), Err(OverBudget::Abandoned));
    second.take_turn().await;
}

#[tokio::test]
async fn limit_of_a_role_applies_only_to_what_its_request_adds() {
    let sources = Arc::new(context().0);
    let viewer = budget(&sources, AdminRole::Viewer);
    assert_eq!(viewer.reserve(RESTRICTED_BYTES_MAX).await, Ok(()));
    assert_eq!(viewer.charge(0, 1024 * MIB), Ok(()));
    assert!(matches!(viewer.charge(1, 0), Err(OverBudget::Role { .. })));
    let admin = budget(&sources, AdminRole::Admin);
    assert_eq!(admin.reserve(1024 * MIB).await, Ok(()));
}

#[test]
fn configuration_counts_against_the_room_of_every_role() {
    let sources = Arc::new(context().0);
    for role in [AdminRole::Viewer, AdminRole::Operator, AdminRole::Admin] {
        let budget = budget(&sources, role);
        budget.0.spending.lock().turn = Some(RoleTurn {
            _guard: Arc::clone(&budget.account().turn).try_lock_owned().unwrap(),
            room: Some(3 * MIB),
        });
        assert_eq!(budget.charge(MIB, MIB), Ok(()));
        assert_eq!(budget.rest(), Some(MIB));
        let over = budget.charge(0, MIB + 1);
        assert!(matches!(over, Err(OverBudget::Node { .. })));
    }
}

#[tokio::test]
async fn unread_responses_of_a_role_are_limited() {
    let sources = Arc::new(context().0);
    let viewer = budget(&sources, AdminRole::Viewer);
    let large = Bytes::from(vec![0; RESTRICTED_BYTES_MAX as usize / 2 + 1]);
    let respond = || viewer.count_unread(large.clone().into_response(), true);
    let first = respond().await;
    assert_eq!(first.status(), StatusCode::OK);
    assert_eq!(respond().await.status(), StatusCode::SERVICE_UNAVAILABLE);
    drop(first);
    assert_eq!(respond().await.status(), StatusCode::OK);
}

#[test]
fn room_ends_where_the_tightest_limit_begins_to_affect_clients() {
    let limits = Overload {
        memory_max: Some(weir_config::Bytes(3200 * MIB)),
        ..Overload::default()
    };
    let room = |resident, used, limit| {
        let usage = MemoryUsage {
            resident: resident * MIB,
            cgroup: (used * MIB, limit * MIB),
            stall: 0,
        };
        MemoryRoom::new(&limits, usage).unwrap()
    };
    assert_eq!(room(920, 0, 0).share(AdminRole::Admin), 1200 * MIB);
    assert_eq!(room(920, 0, 0).share(AdminRole::Viewer), 300 * MIB);
    assert_eq!(room(920, 250, 1000).spare, 600 * MIB);
    // The first action begins at 2,720 MiB, the reserve at 3,000, and rejecting at 3,040.
    assert_eq!(room(2750, 0, 0).spare, 200 * MIB);
    assert_eq!(room(2990, 0, 0).spare, 10 * MIB);
    assert_eq!(room(3030, 0, 0).spare, 10 * MIB);
    assert_eq!(room(3040, 0, 0).share(AdminRole::Viewer), SMALL_BYTES);
    assert_eq!(room(3190, 0, 0).spare, 200 * MIB);
    assert_eq!(room(920, 990, 1000).spare, 10 * MIB);
    assert_eq!(
        MemoryRoom::new(&Overload::default(), MemoryUsage::default()),
        None
    );
}
