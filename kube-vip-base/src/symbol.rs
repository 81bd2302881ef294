//! Interns strings that thousands of objects repeat: node names, interface names and protocols.

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::num::NonZeroU32;
use std::ops::Deref;
use std::sync::LazyLock;

use parking_lot::RwLock;

/// Limit on new strings per namespace. It fits all Node names, in case the Nodes are listed last.
const MAX_PER_NAMESPACE: usize = 8192;

/// An interned string. It is never freed, so untrusted input must go through [`Self::heard`], which has a quota.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Symbol(NonZeroU32);

#[derive(Default)]
struct Interner {
    known: HashMap<&'static str, Symbol>,
    /// Indexed by symbol number minus one.
    all: Vec<&'static str>,
    /// Names of current and former Nodes, which count against no quota.
    nodes: HashSet<Symbol>,
    quotas: HashMap<Box<str>, NamespaceQuota>,
}

/// The strings charged to one namespace.
#[derive(Default)]
struct NamespaceQuota {
    symbols: Vec<Symbol>,
    /// The number of known Nodes when Node names were last removed from this quota.
    node_count_at_cleanup: usize,
}

impl NamespaceQuota {
    fn is_full(&self) -> bool {
        self.symbols.len() >= MAX_PER_NAMESPACE
    }

    /// Stops charging this quota for the names of `nodes`. Node names are exempt, but a name may have been charged
    /// before its Node was known.
    fn refund_node_names(&mut self, nodes: &HashSet<Symbol>) {
        // The set of Nodes only grows, so there is nothing to find unless it has grown since the last time.
        if self.node_count_at_cleanup < nodes.len() {
            self.symbols.retain(|symbol| !nodes.contains(symbol));
            self.node_count_at_cleanup = nodes.len();
        }
    }
}

impl Interner {
    /// Returns the symbol for `text`. A new string is leaked, and gets the next number, counting from 1.
    fn add(&mut self, text: &str) -> Symbol {
        // Another thread may have added the string before this one got the write lock.
        if let Some(known) = self.known.get(text) {
            return *known;
        }

        let index = self.all.len() as u32;
        let symbol = Symbol(NonZeroU32::MIN.saturating_add(index));
        let text: &'static str = Box::leak(text.into());
        self.all.push(text);
        self.known.insert(text, symbol);
        symbol
    }
}

static INTERNER: LazyLock<RwLock<Interner>> = LazyLock::new(RwLock::default);

impl Symbol {
    pub fn as_str(self) -> &'static str {
        INTERNER.read().all[self.0.get() as usize - 1]
    }

    /// Interns the name of an existing Kubernetes Node. Such names do not count against the limit on how many strings a
    /// namespace may intern.
    pub fn of_node(name: &str) -> Self {
        let symbol = Self::from(name);
        if !INTERNER.read().nodes.contains(&symbol) {
            INTERNER.write().nodes.insert(symbol);
        }
        symbol
    }

    /// Interns untrusted text that comes from a Kubernetes object in `namespace`.
    ///
    /// Interned strings are never freed, so each namespace may add only a limited number. Returns `None` if the text is
    /// new and that quota is used up.
    pub fn heard(text: &str, namespace: &str) -> Option<Self> {
        if let Some(known) = INTERNER.read().known.get(text) {
            return Some(*known);
        }

        // The quota is taken out of its map for a while, so that the interner can be changed too.
        let mut interner = INTERNER.write();
        let mut quota = interner.quotas.remove(namespace).unwrap_or_default();

        // Node names are exempt from the quota, but some may have been charged before their Node was known.
        if quota.is_full() {
            quota.refund_node_names(&interner.nodes);
        }

        let symbol = if quota.is_full() {
            None
        } else {
            let symbol = interner.add(text);
            quota.symbols.push(symbol);
            Some(symbol)
        };
        interner.quotas.insert(namespace.into(), quota);
        symbol
    }
}

impl From<&str> for Symbol {
    fn from(text: &str) -> Self {
        if let Some(known) = INTERNER.read().known.get(text) {
            return *known;
        }
        INTERNER.write().add(text)
    }
}

impl From<&String> for Symbol {
    fn from(text: &String) -> Self {
        text.as_str().into()
    }
}

impl From<String> for Symbol {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl Default for Symbol {
    fn default() -> Self {
        "".into()
    }
}

impl Deref for Symbol {
    type Target = str;

    fn deref(&self) -> &str {
        self.as_str()
    }
}

impl PartialEq<&str> for Symbol {
    fn eq(&self, text: &&str) -> bool {
        self.as_str() == *text
    }
}

/// Compares the strings, so that all processes sort identically.
impl Ord for Symbol {
    fn cmp(&self, other: &Self) -> Ordering {
        if self == other { Ordering::Equal } else { self.as_str().cmp(other.as_str()) }
    }
}

impl PartialOrd for Symbol {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Symbol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self)
    }
}

impl fmt::Debug for Symbol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_texts_are_one_symbol_across_threads() {
        let say = |number: usize| Symbol::from(&format!("said by many: {}", number % 7));
        let said: Vec<Vec<Symbol>> = std::thread::scope(|scope| {
            let all: Vec<_> = (0..8).map(|_| scope.spawn(|| (0..99).map(say).collect())).collect();
            all.into_iter().map(|it| it.join().unwrap()).collect()
        });
        assert!(said.iter().all(|it| *it == said[0]));
        assert!(said[0].iter().enumerate().all(|(number, it)| **it == *say(number)));
        assert_ne!(said[0][0], said[0][1]);
    }

    #[test]
    fn symbols_are_limited_per_namespace_except_node_names() {
        let says = |who: &str, number: usize| Symbol::heard(&format!("{who} {number}"), who);
        let heard = |who, numbers: std::ops::Range<usize>| {
            numbers.filter(|number| says(who, *number).is_some()).count()
        };
        assert_eq!(heard("one", 0..2 * MAX_PER_NAMESPACE), MAX_PER_NAMESPACE);
        assert_eq!(
            heard("one", 0..MAX_PER_NAMESPACE),
            MAX_PER_NAMESPACE,
            "known strings need no quota"
        );
        assert_eq!(heard("two", 0..9), 9, "quotas are per namespace");
        assert!(
            (0..10).all(
                |number| Some(Symbol::of_node(&format!("one {number}"))) == says("one", number)
            )
        );
        assert_eq!(heard("one", 2 * MAX_PER_NAMESPACE..3 * MAX_PER_NAMESPACE), 10);
    }

    #[test]
    fn symbols_sort_by_their_text() {
        let [last, first] = ["ordered: z", "ordered: a"].map(Symbol::from);
        assert!(first < last);
        assert_eq!(format!("{first} {first:?}"), "ordered: a \"ordered: a\"");
        assert_eq!(size_of::<Option<Symbol>>(), 4);
    }
}
