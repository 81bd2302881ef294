//! What the clients of one section saw. Times count from the start of the round.

use std::fmt;

use super::plan::{Action, Section};
use crate::time::{Millis, Span, seconds};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A connection for each request.
    Short,
    /// The same from the client that `ban` keeps out.
    Banned,
    /// Enough slow requests at once to exceed `maxconn`.
    Burst,
    Busy,
    /// Pauses for less than the shorter `timeout`.
    Quiet,
    /// Pauses for longer.
    Idle,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Served { server: usize, load: usize },
    Failed(String),
}

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub kind: Kind,
    pub client: usize,
    pub span: Span,
    /// In `mode tcp`, the server that answered the connection's earlier requests.
    pub pinned_to: Option<usize>,
    pub outcome: Outcome,
}

impl Request {
    pub(super) fn server(&self) -> Option<usize> {
        match self.outcome {
            Outcome::Served { server, .. } => Some(server),
            Outcome::Failed(_) => None,
        }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, client, span, .. } = self;
        write!(out, "{:.2} s: {kind:?} request of client {client}", seconds(span.from))?;
        if let Some(server) = self.pinned_to {
            write!(out, " on its connection to s{}", server + 1)?;
        }

        match &self.outcome {
            Outcome::Served { server, .. } => write!(out, ": served by s{}", server + 1)?,
            Outcome::Failed(reason) => write!(out, ": {reason}")?,
        }
        write!(out, " after {} ms", span.length())
    }
}

/// A connection that a client wanted to keep.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    pub kind: Kind,
    pub pinned_to: Option<usize>,
    /// From its first reply to its last.
    pub replies: Span,
    pub lost: Option<Millis>,
    /// In `mode http`, whether a failed request ended it.
    pub has_error_reply: bool,
}

impl fmt::Display for Connection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:.2} s: {:?} connection", seconds(self.replies.from), self.kind)?;
        if let Some(server) = self.pinned_to {
            write!(out, " to s{}", server + 1)?;
        }

        write!(out, ": last reply at {:.2} s", seconds(self.replies.to))?;
        if let Some(time) = self.lost {
            write!(out, ", lost at {:.2} s", seconds(time))?;
        }
        Ok(())
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Observed {
    /// In the order of their start.
    pub requests: Vec<Request>,
    pub connections: Vec<Connection>,
}

/// A step, with the time that it took to apply and to undo it on both sides.
#[derive(Clone, Debug)]
pub(super) struct Applied {
    pub action: Action,
    pub start: Span,
    pub end: Option<Span>,
}

impl Applied {
    pub(super) fn is_active(&self, time: Millis) -> bool {
        self.start.to <= time && self.end.is_none_or(|end| time < end.from)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Record {
    pub section: Section,
    pub steps: Vec<Applied>,
    pub reference: Observed,
    pub ours: Observed,
}

impl Record {
    pub(super) fn section_at(&self, time: Millis) -> &Section {
        let mut section = &self.section;
        for step in &self.steps {
            if let Action::Edit(edited) = &step.action
                && step.is_active(time)
            {
                section = edited;
            }
        }
        section
    }
}
