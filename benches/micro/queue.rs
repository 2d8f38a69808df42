//! Measures the queue of a group: one request arrives, and one of 1,000 waiting ones is chosen and
//! served. The requests come from one key, or from up to a million. Run with
//! `cargo bench -p weir-benches --bench queue`.

use std::task::Waker;

use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};
use weir_balance::backends::queue::claim::{Claim, UrlName};
use weir_balance::backends::queue::{
    FreedCapacity, SubqueueId, Ticket, TicketRequest, WaitQueue, Waiter, Wakeups,
};
use weir_base::id::GroupSlot;
use weir_base::slab::Key;
use weir_config::{Priority, QueueOrder};
use weir_hashing::hash_key;

const WAITING: u32 = 1000;

struct Clients {
    queue: WaitQueue,
    wakeups: Wakeups,
    keys: u64,
    arrived: u64,
}

impl Clients {
    fn enter(&mut self, client: u32) -> (Ticket, Claim) {
        self.arrived += 1;
        let key = self.arrived % self.keys;
        let claim = Claim::from_hash(hash_key(1, &key.to_le_bytes()), Priority::Normal);
        let request = TicketRequest {
            subqueue: SubqueueId::new(GroupSlot(0)),
            waiter: Waiter::Client(Key::new(client, 0)),
            claim,
            url: UrlName::default(),
            order: QueueOrder::Auto,
            now_micros: self.arrived,
        };
        let ticket = self.queue.enter(request, &self.wakeups, u32::MAX);
        let ticket = ticket.expect("the queue has no limit");
        while let Some(call) = self.wakeups.pop() {
            ticket.wait_again(&call);
        }
        (ticket, claim)
    }
}

fn choice(c: &mut Criterion) {
    let mut bench = c.benchmark_group("keys");
    for keys in [1, 1_000, 10_000, 1_000_000] {
        let mut clients = Clients {
            queue: WaitQueue::default(),
            wakeups: Wakeups::new(Waker::noop().clone()),
            keys,
            arrived: 0,
        };
        let mut waiting: Vec<_> = (0..WAITING).map(|client| clients.enter(client)).collect();
        bench.bench_function(BenchmarkId::from_parameter(keys), |b| {
            b.iter(|| {
                clients.queue.release(FreedCapacity::Request);
                let Some(Waiter::Client(client)) = clients.wakeups.pop().map(|call| call.waiter)
                else {
                    unreachable!("a client waits");
                };
                let next = clients.enter(client.index());
                let (ticket, claim) =
                    std::mem::replace(&mut waiting[client.index() as usize], next);
                let _in_flight = clients.queue.count_in_flight(&claim);
                ticket.served(clients.arrived);
            });
        });
    }
    bench.finish();
}

criterion_group!(benches, choice);
criterion_main!(benches);
