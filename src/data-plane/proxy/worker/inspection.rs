//! Responds to what operators ask a worker: its requests in progress, its counts, its rejected
//! messages; and closes the connections that they select.
//!
//! To find the oldest requests, all connections must be looked at. That is done by a
//! [`ConnectionWalk`], so traffic goes on meanwhile.

mod activity;
mod hanging;

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use weir_base::limits::HANGING_AFTER;
use weir_base::slab::Key;
use weir_base::time::closing_window::ClosingWindow;
use weir_link::connection_dump::{
    ClosingForecast, DumpResponder, HangingRequests, HoldFindings, Inquiry, RequestDump,
    RequestFilter,
};
use weir_runtime::driver::Driver;
use weir_telemetry::top::shard_keys::{ShardKeyCounts, TakenKeys};

use self::activity::Activity;
use self::hanging::HangingWalk;
use super::carrying::Carrier;
use super::closing::{ClosingQueue, Forecaster};
use super::connection_dump::list_connections;
use super::data_plane::DataPlane;
use super::holds::HoldScan;
use crate::transport::ConnectionWalk;

/// Handles inquiries, one after the other.
pub(super) struct Inspector {
    inquiries: DumpResponder,
    scan: Option<ConnectionScan>,
    hanging: HangingWalk,
}

/// An inquiry that needs a look at every connection.
struct ConnectionScan {
    filter: Arc<RequestFilter>,
    walk: ConnectionWalk,
    /// The position at which the walk through the flows of udp listeners goes on.
    next_flow: Option<u32>,
    purpose: ScanPurpose,
}

enum ScanPurpose {
    /// The requests so far, and the maximum number of rows.
    List(RequestDump, usize, SyncSender<RequestDump>),
    /// The number of connections found so far, and the time over which they are closed.
    Close(u64, ClosingWindow, SyncSender<u64>),
    Forecast(Box<Forecaster>, SyncSender<ClosingForecast>),
    Holds(HoldScan, SyncSender<HoldFindings>),
    /// The counts of shard keys: of what has ended, and of the open connections so far.
    ShardKeys(ShardKeyCounts, ShardKeyCounts, SyncSender<TakenKeys>),
}

impl Inspector {
    pub(super) fn new(inquiries: DumpResponder) -> Inspector {
        Inspector {
            inquiries,
            scan: None,
            hanging: HangingWalk::default(),
        }
    }

    #[inline]
    pub(super) fn has_work(&self) -> bool {
        self.scan.is_some() || self.hanging.is_running() || self.inquiries.has_inquiry()
    }

    /// Gives up the current inquiry, because its connections are gone.
    pub(super) fn cancel(&mut self) {
        self.scan = None;
    }

    /// Begins to count the requests that hang.
    pub(super) fn count_hanging<D: Driver>(&mut self, plane: &mut DataPlane<D>) {
        self.hanging.start(plane);
    }

    /// Does a bounded part of the work. A reply is dropped if its receiver is gone.
    #[cold]
    pub(super) fn step<D: Driver>(
        &mut self,
        plane: &mut DataPlane<D>,
        closing: &mut ClosingQueue,
        carrier: &mut Carrier,
    ) {
        self.hanging.step(plane);
        let Some(mut scan) = self.scan.take().or_else(|| self.begin(plane, carrier)) else {
            return;
        };
        let mut keys = scan.walk.step(&plane.cx.conns);
        scan.next_flow = scan
            .next_flow
            .and_then(|first| plane.udp.as_ref()?.walk(first, &mut keys));
        match &mut scan.purpose {
            ScanPurpose::List(dump, rows_max, _) => {
                list(plane, &keys, &scan.filter, dump, *rows_max)
            }
            ScanPurpose::ShardKeys(_, open, _) => {
                for activity in keys
                    .iter()
                    .filter_map(|key| Activity::for_connection(plane, *key))
                {
                    activity.count_shard_key(open);
                }
            }
            ScanPurpose::Close(closed, window, _) => {
                for key in &keys {
                    let activity = Activity::for_connection(plane, *key);
                    if activity.is_some_and(|activity| activity.is_to_be_closed(&scan.filter)) {
                        let udp = plane.udp.as_mut();
                        if !udp.is_some_and(|udp| udp.order_closing(*key, *window)) {
                            closing.order(*key, *window);
                        }
                        *closed += 1;
                    }
                }
            }
            ScanPurpose::Forecast(forecaster, _) => forecaster.count(plane, &keys),
            ScanPurpose::Holds(holds, _) => holds.step(plane, &keys),
        }
        let is_ending =
            matches!(&scan.purpose, ScanPurpose::Holds(holds, _) if holds.is_ending_connections());
        if !scan.walk.is_over() || scan.next_flow.is_some() || is_ending {
            self.scan = Some(scan);
            return;
        }
        match scan.purpose {
            ScanPurpose::List(dump, _, reply) => send(&reply, dump),
            ScanPurpose::Close(closed, _, reply) => send(&reply, closed),
            ScanPurpose::Forecast(forecaster, reply) => send(&reply, forecaster.finish()),
            ScanPurpose::Holds(holds, reply) => {
                send(
                    &reply,
                    holds.finish(&plane.cx.stateful, plane.cx.conns.clock.now.micros),
                );
            }
            ScanPurpose::ShardKeys(ended, open, reply) => {
                let taken = TakenKeys {
                    ended: ended.into_summaries(),
                    open: open.into_summaries(),
                };
                send(&reply, taken);
            }
        }
    }

    /// Responds to the next inquiry, or returns the scan that it needs.
    fn begin<D: Driver>(
        &mut self,
        plane: &mut DataPlane<D>,
        carrier: &mut Carrier,
    ) -> Option<ConnectionScan> {
        let cx = &mut plane.cx;
        let scan = |filter, purpose| {
            let omits_flows = matches!(purpose, ScanPurpose::Forecast(..) | ScanPurpose::Holds(..));
            Some(ConnectionScan {
                filter,
                walk: ConnectionWalk::start(),
                next_flow: (!omits_flows).then_some(0),
                purpose,
            })
        };
        match self.inquiries.next_inquiry()? {
            Inquiry::Requests(filter, rows_max, reply) => {
                return scan(
                    filter,
                    ScanPurpose::List(RequestDump::default(), rows_max, reply),
                );
            }
            Inquiry::Close(filter, within, reply) => {
                let window = ClosingWindow::new(cx.conns.clock.now.micros, within);
                return scan(filter, ScanPurpose::Close(0, window, reply));
            }
            Inquiry::Forecast(table, reply) => {
                let forecaster = Box::new(Forecaster::new(table));
                return scan(Arc::default(), ScanPurpose::Forecast(forecaster, reply));
            }
            Inquiry::Holds(reply) => {
                return scan(
                    Arc::default(),
                    ScanPurpose::Holds(HoldScan::new(&cx.stateful), reply),
                );
            }
            Inquiry::Carry(order) => carrier.begin(order),
            Inquiry::Connections(reply) => {
                send(&reply, list_connections(&cx.conns, &plane.relays));
            }
            Inquiry::Counts(seed, reply) => send(&reply, cx.journal.top.take(seed)),
            Inquiry::ShardKeys(rules, seed, reply) => {
                let next = ShardKeyCounts::new(&rules, seed);
                let ended = std::mem::replace(&mut cx.journal.shard_keys, next);
                let open = ShardKeyCounts::new(&rules, seed);
                return scan(Arc::default(), ScanPurpose::ShardKeys(ended, open, reply));
            }
            Inquiry::Rejected(reply) => send(&reply, cx.journal.rejected.to_vec()),
        }
        None
    }
}

fn send<T>(reply: &SyncSender<T>, value: T) {
    let _ = reply.try_send(value);
}

/// Adds the requests on some connections to a dump.
fn list<D: Driver>(
    plane: &DataPlane<D>,
    keys: &[Key],
    filter: &RequestFilter,
    dump: &mut RequestDump,
    rows_max: usize,
) {
    let youngest = if dump.rows.len() == rows_max {
        dump.rows.last()
    } else {
        None
    };
    let youngest_ms = youngest.map(|row| row.age_ms);
    let mut older = Vec::new();
    for activity in keys
        .iter()
        .filter_map(|key| Activity::for_connection(plane, *key))
    {
        let Some(phase) = activity.phase else {
            continue;
        };
        if !activity.matches(filter) {
            continue;
        }
        dump.phases[phase as usize] += 1;
        if let Some(waited) = activity.waited_micros()
            && u128::from(waited) >= HANGING_AFTER.as_micros()
            && let Some(place) = activity.place()
        {
            dump.hanging.entry(place).or_default().add(HangingRequests {
                count: 1,
                longest_micros: waited,
            });
        }
        let is_listed = !activity.is_hidden_by(filter);
        if is_listed && youngest_ms.is_none_or(|age| activity.age_micros / 1000 > age) {
            older.push(activity);
        }
    }
    older.sort_by_key(|activity| Reverse(activity.age_micros));
    let rows = older.iter().take(rows_max).filter_map(Activity::to_row);
    dump.rows.extend(rows);
    dump.rows.sort_by_key(|row| Reverse(row.age_ms));
    dump.rows.truncate(rows_max);
}
