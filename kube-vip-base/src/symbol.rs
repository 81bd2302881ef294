//! Texts that thousands of objects repeat: names of nodes and interfaces, protocols.

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::num::NonZeroU32;
use std::ops::Deref;
use std::sync::{LazyLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// So many texts are kept that one namespace says and nobody else: the names of all Nodes, if their list comes last.
const HEARD: usize = 8192;

/// One of them, as small as a number. Its text is kept once, for as long as the process lives, so this is for texts of
/// which there are few. Those that anybody may write are [heard](Self::heard).
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Symbol(NonZeroU32);

#[derive(Default)]
struct Texts {
    known: HashMap<&'static str, Symbol>,
    /// By number, from 1 on.
    all: Vec<&'static str>,
    /// Names that Nodes have, or had.
    nodes: HashSet<Symbol>,
    heard: HashMap<Box<str>, Heard>,
}

/// What was new when a namespace said it.
#[derive(Default)]
struct Heard {
    said: Vec<Symbol>,
    /// How many Nodes were known when theirs were last taken out.
    nodes: usize,
}

impl Texts {
    fn add(&mut self, text: &str) -> Symbol {
        // Another thread may have been here in between.
        if let Some(known) = self.known.get(text) {
            return *known;
        }
        let symbol = Symbol(NonZeroU32::MIN.saturating_add(self.all.len() as u32));
        let text: &'static str = Box::leak(text.into());
        self.all.push(text);
        self.known.insert(text, symbol);
        symbol
    }
}

static TEXTS: LazyLock<RwLock<Texts>> = LazyLock::new(RwLock::default);

fn texts() -> RwLockReadGuard<'static, Texts> {
    TEXTS.read().unwrap_or_else(PoisonError::into_inner)
}

fn texts_to_change() -> RwLockWriteGuard<'static, Texts> {
    TEXTS.write().unwrap_or_else(PoisonError::into_inner)
}

impl Symbol {
    /// Its text.
    pub fn as_str(self) -> &'static str {
        texts().all[self.0.get() as usize - 1]
    }

    /// The name of a Node that there is.
    pub fn of_node(name: &str) -> Self {
        let symbol = Self::from(name);
        if !texts().nodes.contains(&symbol) {
            texts_to_change().nodes.insert(symbol);
        }
        symbol
    }

    /// What an object in this namespace says. Nothing where that is new, and too much was already.
    pub fn heard(text: &str, namespace: &str) -> Option<Self> {
        if let Some(known) = texts().known.get(text) {
            return Some(*known);
        }
        let mut texts = texts_to_change();
        let mut heard = texts.heard.remove(namespace).unwrap_or_default();
        if heard.said.len() >= HEARD && heard.nodes < texts.nodes.len() {
            heard.said.retain(|it| !texts.nodes.contains(it));
            heard.nodes = texts.nodes.len();
        }
        let symbol = (heard.said.len() < HEARD).then(|| texts.add(text));
        heard.said.extend(symbol);
        texts.heard.insert(namespace.into(), heard);
        symbol
    }
}

impl From<&str> for Symbol {
    fn from(text: &str) -> Self {
        if let Some(known) = texts().known.get(text) {
            return *known;
        }
        texts_to_change().add(text)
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

/// By their texts: what is sorted comes to the same in all processes.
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
    fn equal_texts_are_one_symbol_whoever_says_them() {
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
    fn what_one_namespace_says_is_bounded_but_for_names_of_nodes() {
        let says = |who: &str, number: usize| Symbol::heard(&format!("{who} {number}"), who);
        let heard = |who, numbers: std::ops::Range<usize>| {
            numbers.filter(|number| says(who, *number).is_some()).count()
        };
        assert_eq!(heard("one", 0..2 * HEARD), HEARD);
        assert_eq!(heard("one", 0..HEARD), HEARD, "what is known is known");
        assert_eq!(heard("two", 0..9), 9, "another one says little");
        assert!(
            (0..10).all(
                |number| Some(Symbol::of_node(&format!("one {number}"))) == says("one", number)
            )
        );
        assert_eq!(heard("one", 2 * HEARD..3 * HEARD), 10);
    }

    #[test]
    fn they_are_in_the_order_of_their_texts() {
        let [last, first] = ["ordered: z", "ordered: a"].map(Symbol::from);
        assert!(first < last);
        assert_eq!(format!("{first} {first:?}"), "ordered: a \"ordered: a\"");
        assert_eq!(size_of::<Option<Symbol>>(), 4);
    }
}
