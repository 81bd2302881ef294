//! What is known of one address, and when to ask for it again. No I/O, no clock of its own.

use std::time::Duration;

use tokio::time::Instant;

use super::Answer;

/// Who was heard for long may be away for a moment: an address is free once it was silent for as long as it was heard,
/// or for this time.
const AWAY: Duration = Duration::from_secs(60);

/// Between two questions for an address that somebody has.
const SOONEST: Duration = Duration::from_millis(500);
const LATEST: Duration = Duration::from_secs(10);

/// What was heard of an address.
#[derive(Debug)]
pub(super) struct Heard {
    answer: Answer,
    /// Since when somebody has it, and when he answered last.
    taken: Option<(Instant, Instant)>,
    due: Option<Instant>,
}

impl Default for Heard {
    fn default() -> Self {
        Self { answer: Answer::Nobody, taken: None, due: None }
    }
}

impl Heard {
    /// An answer of that moment.
    pub(super) fn note(&mut self, answer: Answer, now: Instant) {
        if answer == Answer::Nobody {
            let is_back = |(since, last): (Instant, Instant)| now - last < (last - since).min(AWAY);
            if !self.taken.is_some_and(is_back) {
                *self = Self::default();
                return;
            }
        } else {
            self.taken = Some((self.taken.map_or(now, |(since, _)| since), now));
            self.answer = answer;
        }
        let since = self.taken.map_or(now, |(since, _)| since);
        self.due = Some(now + ((now - since) / 2).clamp(SOONEST, LATEST));
    }

    /// Who has it.
    pub(super) fn answer(&self) -> &Answer {
        &self.answer
    }

    /// When to ask again; never for one that is free.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.due.is_some_and(|due| due <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::Mac;

    /// Whether the address counts as taken after each of these moments, in seconds, at which somebody answers or not.
    fn taken(answers: &[(u64, bool)]) -> Vec<bool> {
        let (mut heard, start) = (Heard::default(), Instant::now());
        let mac = Mac([2, 0, 0, 0, 0, 1]);
        let of = |(at, there): &(u64, bool)| {
            let somebody = Answer::Somebody(mac);
            let answer = if *there { somebody } else { Answer::Nobody };
            heard.note(answer, start + Duration::from_secs(*at));
            assert_eq!(heard.due().is_some(), *heard.answer() != Answer::Nobody);
            *heard.answer() != Answer::Nobody
        };
        answers.iter().map(of).collect()
    }

    #[test]
    fn an_address_is_free_when_whoever_had_it_is_away_for_good() {
        assert_eq!(taken(&[(0, false)]), [false]);
        // It has just gone from one node to the next.
        assert_eq!(taken(&[(0, true), (1, false)]), [true, false]);
        assert_eq!(
            taken(&[(0, true), (10, true), (15, false), (20, false)]),
            [true, true, true, false]
        );
        // A router that starts again.
        let long = [(0, true), (3600, true), (3610, false), (3659, false), (3660, false)];
        assert_eq!(taken(&long), [true, true, true, true, false]);
        assert!(taken(&[(0, true), (3600, true), (3650, false), (3655, true), (3700, false)])[4]);
    }

    #[test]
    fn who_stays_is_asked_less_often() {
        let (mut heard, start) = (Heard::default(), Instant::now());
        let mut pauses = Vec::new();
        let mut now = start;
        while now < start + Duration::from_secs(120) {
            heard.note(Answer::Somebody(Mac([2, 0, 0, 0, 0, 1])), now);
            let due = heard.due().unwrap();
            pauses.push(due - now);
            now = due;
        }
        assert!(pauses.is_sorted() && pauses[0] == SOONEST && *pauses.last().unwrap() == LATEST);
    }
}
