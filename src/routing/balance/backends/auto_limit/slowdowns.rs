//! Delays that holding requests back has not removed. They are accepted, so that only a further
//! delay counts as harm. Times are in seconds.

use std::collections::BTreeMap;

use super::sources::{LoadSource, SourceTraffic, Sources};

/// A slowdown is tested again after this time, in case it was a queue after all. That doubles with
/// each test.
const FIRST_RETEST: f32 = 120.0;
const RETEST_MAX: f32 = 1920.0;

/// An accepted time falls once more responses than this in a row have taken under this share of it.
const QUICK_RUN: f32 = 4.0;
const QUICK_SHARE: f32 = 0.6;

/// A share of late requests that has been accepted follows the actual one down with this lag.
const RECOVERY: f32 = 20.0;

#[derive(Default)]
pub(super) struct Slowdowns {
    urls: BTreeMap<LoadSource, Slowdown>,
    /// The time since the last was accepted, and the time after which they are tested again.
    age: f32,
    retest: f32,
}

#[derive(Clone, Copy, Default)]
struct Slowdown {
    time: f32,
    /// The share of the requests that are late even by that time.
    late_share: f32,
    /// The responses in a row that were far quicker, and the time since the last that was not.
    quick: f32,
    quick_for: f32,
}

impl Slowdowns {
    pub(super) fn is_empty(&self) -> bool {
        self.urls.is_empty()
    }

    /// Accepts what a drain has left: the `pages` are slower by at least this `delay`.
    pub(super) fn accept<'a>(
        &mut self,
        pages: impl Iterator<Item = &'a SourceTraffic>,
        delay: f32,
    ) {
        self.add(pages, |own, usual| {
            let seen = if own.recent.late_share() > 0.6 {
                own.slower_time()
            } else {
                0.0
            };
            (seen.max(usual + delay), delay > 0.0)
        });
    }

    /// Accepts the `delay` of the probes, because the other recent requests have been in a queue.
    pub(super) fn accept_probes<'a>(
        &mut self,
        pages: impl Iterator<Item = &'a SourceTraffic>,
        delay: f32,
    ) {
        self.add(pages, |_, usual| (usual + delay, true));
    }

    /// Accepts the `pages` as they are now, because no cut has helped them.
    pub(super) fn tolerate<'a>(&mut self, pages: impl Iterator<Item = &'a SourceTraffic>) {
        self.add(pages, |own, usual| {
            let time = own.recent.typical_time().unwrap_or(0.0).max(usual);
            (
                time,
                own.recent.late_share() > 0.7 && time > 1.5 * own.base.unwrap_or(usual),
            )
        });
    }

    /// Reports whether a slowdown has been accepted, but not for one of these `pages`. The URL that
    /// has slowed down may then be a flood.
    pub(super) fn excludes_any<'a>(
        &self,
        mut pages: impl Iterator<Item = &'a SourceTraffic>,
    ) -> bool {
        self.urls.keys().any(|source| source.client().is_none())
            && pages.any(|own| own.client.is_none() && !self.urls.contains_key(&own.source()))
    }

    /// Follows the slowdowns as they end, and applies the rest to the `sources`.
    pub(super) fn apply(&mut self, sources: &mut Sources, seconds: f32) {
        self.age += seconds;
        if self.age > self.retest {
            self.urls.clear();
        }
        self.urls.retain(|url, slowdown| {
            let own = sources.get(*url);
            let usual = own.usual.typical_time().unwrap_or(0.0);
            slowdown.follow(&own, seconds);
            slowdown.time > 1.2 * usual || slowdown.late_share > own.usual.late_share() + 0.1
        });
        for own in sources.all_mut() {
            if let Some(slowdown) = self.urls.get(&own.source()) {
                own.base = Some(slowdown.time);
                own.tolerance.late = own.tolerance.late.max(slowdown.late_share);
            }
        }
    }

    /// `judge` gets a page and its usual time. It returns the new time, and whether that explains
    /// all of the late requests.
    fn add<'a>(
        &mut self,
        pages: impl Iterator<Item = &'a SourceTraffic>,
        judge: impl Fn(&SourceTraffic, f32) -> (f32, bool),
    ) {
        if self.age >= 1.5 * self.retest {
            self.retest = FIRST_RETEST;
        } else if self.age > self.retest {
            self.retest = (2.0 * self.retest).min(RETEST_MAX);
        }
        self.age = 0.0;
        for own in pages {
            let Some(usual) = own.usual.typical_time() else {
                continue;
            };
            let (time, is_explained) = judge(own, usual);
            // Requests that hang have no response time.
            let hangs = own.recent.responses < 0.1 * own.recent.ended && own.recent.ended > 0.3;
            let late_share = if is_explained && !hangs {
                0.0
            } else {
                own.recent.late_share()
            };
            let slowdown = Slowdown {
                time,
                late_share,
                ..Slowdown::default()
            };
            self.urls.insert(own.source(), slowdown);
        }
    }
}

impl Slowdown {
    /// Follows a page as it recovers. A few quick responses do not show that, because the slowdown
    /// may spare them, and the slow ones need their time to end.
    fn follow(&mut self, own: &SourceTraffic, seconds: f32) {
        let new = own.all.new;
        // About the time of the slower ones among the new responses.
        let spread = (new.spread() - own.usual.spread()).max(0.0);
        let slower = new.typical_time().unwrap_or(0.0) * spread.sqrt().exp();
        self.quick += new.responses;
        self.quick_for += seconds;
        if slower > QUICK_SHARE * self.time {
            self.end_run();
        }
        if self.quick > QUICK_RUN && self.quick_for > self.time {
            let times = own.recent.typical_time().zip(own.usual.typical_time());
            self.time = times.map_or(self.time, |(recent, usual)| {
                recent.max(usual).min(self.time)
            });
            self.end_run();
        }
        if own.recent.judged() > 5.0 {
            let excess = (self.late_share - own.recent.late_share()).max(0.0);
            self.late_share -= excess * seconds / RECOVERY;
        }
    }

    fn end_run(&mut self) {
        self.quick = 0.0;
        self.quick_for = 0.0;
    }
}
