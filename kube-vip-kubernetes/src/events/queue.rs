//! A fair queue of pending events: no object or namespace can starve the others.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use tokio::time::Instant;

use super::{Event, Subject};
use crate::rate_limit::{Rate, RateLimiter};

/// Queue limit per namespace; further events are dropped. It is reached when a host takes over thousands of Services.
const MAX_QUEUED: usize = 128;

/// The rate limit per object and reason.
const RATE: Rate = Rate { burst: 20, refill: Duration::from_secs(60) };

/// An event's object and reason.
type RateLimitKey = (Subject, &'static str);

/// The writer's next step.
#[derive(Debug, PartialEq)]
pub(super) enum Next {
    /// Write this event.
    Event(Event),
    /// Wait until this time, or for a new event.
    WaitUntil(Option<Instant>),
    /// The queue is closed and empty.
    End,
}

#[derive(Debug)]
pub(super) struct Queue {
    waiting: BTreeMap<String, VecDeque<Event>>,
    /// The namespace served last.
    last_namespace: String,
    limiter: RateLimiter<RateLimitKey>,
    /// The latest rate-limited event of each object and reason, and when it is due.
    rate_limited: HashMap<RateLimitKey, (Instant, Event)>,
    is_closed: bool,
}

impl Queue {
    pub(super) fn new() -> Self {
        Self {
            waiting: BTreeMap::new(),
            last_namespace: String::new(),
            limiter: RateLimiter::new(RATE),
            rate_limited: HashMap::new(),
            is_closed: false,
        }
    }

    /// Marks the queue as closed. The reader then gets the remaining events without any rate limit.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
    }

    /// Queues an event, and returns false if its namespace's queue is full.
    ///
    /// Events are rate-limited by object and reason. One that is over the limit is held back until
    /// it is due, and a newer one with the same object and reason replaces it.
    pub(super) fn push(&mut self, event: Event, now: Instant) -> bool {
        let key = (event.about.clone(), event.reason);
        if let Some((_, older_event)) = self.rate_limited.get_mut(&key) {
            *older_event = event;
            return true;
        }

        let queue_length = self.waiting.get(event.namespace()).map_or(0, VecDeque::len);
        if queue_length >= MAX_QUEUED {
            return false;
        }

        let due = self.limiter.take(&key, now);
        if due > now {
            self.rate_limited.insert(key, (due, event));
        } else {
            self.add(event);
        }
        true
    }

    fn add(&mut self, event: Event) {
        self.waiting.entry(event.namespace().to_owned()).or_default().push_back(event);
    }

    /// Takes the next event, round-robin across namespaces. If there is none, tells the writer to exit if the queue is
    /// closed, and otherwise to wait, at most until the first rate-limited event is due.
    pub(super) fn next(&mut self, now: Instant) -> Next {
        // Move the rate-limited events that are due into `waiting`, which has a queue for each namespace.
        self.release_rate_limited(now);
        // If all queues are empty there is no next namespace, and the lookup of "" finds no event.
        self.last_namespace = self.next_namespace().unwrap_or_default();

        let event = self.waiting.get_mut(&self.last_namespace).and_then(VecDeque::pop_front);
        self.waiting.retain(|_, waiting| !waiting.is_empty());
        match event {
            Some(event) => Next::Event(event),
            None if self.is_closed => Next::End,
            None => Next::WaitUntil(self.rate_limited.values().map(|(due, _)| *due).min()),
        }
    }

    /// Queues the rate-limited events that are due, or all of them once the queue is closed.
    fn release_rate_limited(&mut self, now: Instant) {
        let is_closed = self.is_closed;
        let due = self.rate_limited.extract_if(|_, (at, _)| is_closed || *at <= now);
        let due: Vec<Event> = due.map(|(_, (_, event))| event).collect();
        for event in due {
            self.add(event);
        }
    }

    /// The namespace with waiting events that follows the one served last, wrapping around.
    fn next_namespace(&self) -> Option<String> {
        let after_last = (Bound::Excluded(self.last_namespace.as_str()), Bound::Unbounded);
        let following = self.waiting.range::<str, _>(after_last).next();
        let (namespace, _) = following.or(self.waiting.first_key_value())?;
        Some(namespace.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::Name;

    fn event(namespace: &str, name: &str, note: usize) -> Event {
        let name = Name { namespace: namespace.into(), name: name.into() };
        let about = Subject::Service { name, uid: "1".into() };
        let note = note.to_string();
        Event { about, warning: false, reason: "Told", action: "Tell", note }
    }

    /// Drains the events that are due at `now`.
    fn drain(queue: &mut Queue, now: Instant) -> Vec<String> {
        let mut all = Vec::new();
        while let Next::Event(event) = queue.next(now) {
            all.push(format!("{}{}", event.namespace(), event.note));
        }
        all
    }

    #[test]
    fn a_noisy_namespace_does_not_starve_others() {
        let (mut queue, now) = (Queue::new(), Instant::now());
        let taken = (0..1000).filter(|it| queue.push(event("a", &it.to_string(), *it), now));
        assert_eq!(taken.count(), MAX_QUEUED);
        assert!(queue.push(event("b", "web", 1), now) && queue.push(event("c", "web", 1), now));
        assert_eq!(drain(&mut queue, now)[..4], ["a0", "b1", "c1", "a1"]);
        assert_eq!(queue.next(now), Next::WaitUntil(None));
    }

    #[test]
    fn frequent_events_are_throttled_and_the_last_is_kept() {
        let (mut queue, start) = (Queue::new(), Instant::now());
        let second = Duration::from_secs(1);
        let mut all = Vec::new();
        for number in 0..600 {
            let now = start + number as u32 * second;
            assert!(queue.push(event("a", "web", number), now));
            all.extend(drain(&mut queue, now));
        }
        assert!(all.len() < 20 + 600 / 60 + 2, "{all:?}");
        let Next::WaitUntil(Some(at)) = queue.next(start + 599 * second) else {
            panic!("nothing waits")
        };
        assert_eq!(drain(&mut queue, at), ["a599"]);
        assert!(queue.push(event("a", "web", 600), at));
        assert!(matches!(queue.next(at), Next::WaitUntil(Some(_))));
        queue.close();
        assert_eq!(drain(&mut queue, at), ["a600"], "nothing is held back at the end");
        assert_eq!(queue.next(at), Next::End);
    }
}
