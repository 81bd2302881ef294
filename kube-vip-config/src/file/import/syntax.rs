//! Parses keepalived and HAProxy files into statements.

use std::iter::Peekable;
use std::path::Path;
use std::rc::Rc;
use std::str::Chars;

use anyhow::{Context as _, Result, anyhow, ensure};

use super::messages::Level;
use super::statement::Statement;
use super::{Environment, MAX_BYTES};
use crate::text::encoding;

const MAX_FILES: usize = 256;
const MAX_INCLUDE_DEPTH: usize = 8;
const MAX_NESTING: usize = 16;
const MAX_STATEMENTS: u64 = 20_000;

const HAPROXY_SECTIONS: [&str; 15] = [
    "global",
    "defaults",
    "frontend",
    "backend",
    "listen",
    "userlist",
    "peers",
    "resolvers",
    "mailers",
    "cache",
    "program",
    "http-errors",
    "ring",
    "log-forward",
    "crt-store",
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    Keepalived,
    HaProxy,
}

impl Dialect {
    /// Guesses which program a file is for: HAProxy if a line starts one of its sections, and otherwise keepalived.
    fn detect(text: &str) -> Self {
        let mut keywords = text.lines().filter_map(|line| line.split_whitespace().next());
        if keywords.any(|keyword| HAPROXY_SECTIONS.contains(&keyword)) {
            Self::HaProxy
        } else {
            Self::Keepalived
        }
    }
}

pub(super) struct Parser<'a> {
    environment: &'a dyn Environment,
    bytes: usize,
    files: usize,
    statements: u64,
    /// The open blocks, innermost last.
    open: Vec<Statement>,
    top_level: Vec<Statement>,
}

impl<'a> Parser<'a> {
    pub(super) fn new(environment: &'a dyn Environment) -> Self {
        Self {
            environment,
            bytes: 0,
            files: 0,
            statements: 0,
            open: Vec::new(),
            top_level: Vec::new(),
        }
    }

    /// Parses a keepalived or HAProxy file, with its includes. Returns which of the two it is, and its top-level
    /// statements.
    pub(super) fn parse(&mut self, path: &Path) -> Result<(Dialect, Vec<Statement>)> {
        let text = self.read(path)?;
        let dialect = Dialect::detect(&text);
        self.parse_text(&text, path, dialect, 0)?;

        match self.open.last() {
            Some(block) => Err(block.error("missing }")),
            None => Ok((dialect, std::mem::take(&mut self.top_level))),
        }
    }

    /// Reads a file as text with Unix line ends, and counts it against the limits.
    fn read(&mut self, path: &Path) -> Result<String> {
        let shown = path.display();
        let bytes =
            self.environment.read(path).with_context(|| format!("failed to read {shown}"))?;

        self.bytes += bytes.len();
        self.files += 1;
        ensure!(
            self.bytes <= MAX_BYTES && self.files <= MAX_FILES,
            "{shown}: the input exceeds {} MiB or {MAX_FILES} files",
            MAX_BYTES >> 20
        );

        // Both programs accept any bytes in comments. Elsewhere they are rejected later.
        let text = encoding::decode(&bytes).unwrap_or_else(|| String::from_utf8_lossy(&bytes));
        ensure!(!text.contains('\0'), "{shown}: not a text file; save it as UTF-8");
        Ok(text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n"))
    }

    /// Adds a file's statements to the open block. `depth` counts the includes that led to it.
    fn parse_text(
        &mut self,
        text: &str,
        path: &Path,
        dialect: Dialect,
        depth: usize,
    ) -> Result<()> {
        let file: Rc<str> = path.display().to_string().into();
        for (text, line) in text.lines().zip(1..) {
            let error = |text: &str| anyhow!("{file}, line {line}: {text}");
            let Line { words, caveat } = split(text, dialect).map_err(error)?;
            let is_brace =
                |word: &String| dialect == Dialect::Keepalived && (word == "{" || word == "}");

            // A line of keepalived may hold several statements, each ended by a brace.
            for part in words.split_inclusive(is_brace) {
                let mut words = part.to_vec();
                let brace = words.pop_if(|word| is_brace(word));
                if !words.is_empty() {
                    let id = self.next_id().map_err(|cause| error(&cause.to_string()))?;
                    let statement = Statement {
                        id,
                        file: Rc::clone(&file),
                        line,
                        words,
                        caveat,
                        ..Statement::default()
                    };
                    match dialect {
                        Dialect::Keepalived => self.add_keepalived(statement, path, depth)?,
                        Dialect::HaProxy => self.add_haproxy(statement)?,
                    }
                }
                if let Some(brace) = brace {
                    self.apply_brace(&brace).map_err(error)?;
                }
            }
        }
        Ok(())
    }

    /// Counts a statement against the limit, and returns its id.
    fn next_id(&mut self) -> Result<u64> {
        self.statements += 1;
        ensure!(self.statements <= MAX_STATEMENTS, "more than {MAX_STATEMENTS} directives");
        Ok(self.statements)
    }

    fn current_block(&mut self) -> &mut Vec<Statement> {
        self.open.last_mut().map_or(&mut self.top_level, |block| &mut block.children)
    }

    /// Handles a brace in a keepalived file: `{` opens the preceding statement as a block, and `}` closes the innermost
    /// block and puts it back into its parent.
    fn apply_brace(&mut self, brace: &str) -> Result<(), &'static str> {
        if brace == "{" {
            let block = self.current_block().pop().ok_or("unexpected {")?;
            self.open.push(block);
        } else {
            let block = self.open.pop().ok_or("unexpected }")?;
            self.current_block().push(block);
        }
        if self.open.len() > MAX_NESTING { Err("blocks are nested too deeply") } else { Ok(()) }
    }

    /// Adds a statement to the open block, or parses the files that it includes.
    fn add_keepalived(&mut self, statement: Statement, path: &Path, depth: usize) -> Result<()> {
        let is_preprocessor_line = statement.peek(0).starts_with(['@', '$', '~']);
        let uses_parameter = statement.words.iter().any(|word| word.starts_with("${"));
        if is_preprocessor_line || uses_parameter {
            return Err(statement.error(
                "conditions and parameters are not supported; write them out for this host",
            ));
        }

        // The suffixes only change how strictly keepalived treats missing files.
        let is_include = matches!(
            statement.peek(0).strip_prefix("include"),
            Some("" | "r" | "m" | "w" | "b" | "a")
        );
        if is_include {
            return self.include(statement, path, depth);
        }
        self.current_block().push(statement);
        Ok(())
    }

    /// Parses the files that match an `include` statement, relative to the including file at `path`.
    fn include(&mut self, statement: Statement, path: &Path, depth: usize) -> Result<()> {
        ensure!(
            depth < MAX_INCLUDE_DEPTH,
            statement.error(format!("more than {MAX_INCLUDE_DEPTH} levels of includes"))
        );

        let files = self.environment.glob(&path.with_file_name(statement.take_word(1)?));
        if files.is_empty() {
            let level =
                if statement.peek(1).contains('*') { Level::Different } else { Level::Breaking };
            statement.omit(level, "no file matches");
            // The statement is kept only so that its note is reported.
            self.top_level.push(statement);
        }

        for file in &files {
            let text = self.read(file)?;
            self.parse_text(&text, file, Dialect::Keepalived, depth + 1)?;
        }
        Ok(())
    }

    /// Adds a line of an HAProxy file, either as a new section or to the current one.
    fn add_haproxy(&mut self, statement: Statement) -> Result<()> {
        ensure!(
            statement.peek(0) != ".if",
            statement.error("conditions are not supported; write them out for this host")
        );

        if HAPROXY_SECTIONS.contains(&statement.peek(0)) {
            self.top_level.push(statement);
        } else {
            let section =
                self.top_level.last_mut().ok_or_else(|| statement.error("not in a section"))?;
            section.children.push(statement);
        }
        Ok(())
    }
}

struct Line {
    words: Vec<String>,
    /// See [`Statement::caveat`].
    caveat: Option<&'static str>,
}

/// Splits a line into words. In both dialects a comment may begin inside a word.
fn split(line: &str, dialect: Dialect) -> Result<Line, &'static str> {
    let mut splitter = Splitter::default();
    let mut rest = line.chars().peekable();

    while let Some(character) = rest.next() {
        if character == char::REPLACEMENT_CHARACTER {
            return Err("invalid character; save the file as UTF-8");
        }
        let starts_comment =
            character == '#' || (character == '!' && dialect == Dialect::Keepalived);
        if starts_comment && splitter.open_quote.is_none() {
            break;
        }

        match dialect {
            Dialect::HaProxy => splitter.read_haproxy(character, &mut rest)?,
            Dialect::Keepalived => splitter.read_keepalived(character, &mut rest),
        }
    }

    if splitter.open_quote.is_some() {
        return Err("missing closing quote");
    }
    splitter.end_word();
    Ok(Line { words: splitter.words, caveat: splitter.caveat })
}

/// A line that is being split into words.
#[derive(Default)]
struct Splitter {
    words: Vec<String>,
    /// The word that is being read.
    word: Option<String>,
    open_quote: Option<char>,
    caveat: Option<&'static str>,
}

impl Splitter {
    /// Handles one character while splitting a line into words by HAProxy's quoting rules. Backslash escapes work
    /// everywhere except within single quotes. Records a warning in `caveat` for what cannot be copied faithfully.
    fn read_haproxy(
        &mut self,
        character: char,
        rest: &mut Peekable<Chars<'_>>,
    ) -> Result<(), &'static str> {
        let next = rest.peek().copied();
        match character {
            '\\' if self.open_quote != Some('\'') => {
                let escaped = unescape(rest).ok_or("invalid escape sequence")?;
                if !escaped.is_ascii() {
                    self.caveat.get_or_insert("a byte above 0x7f needs `sendHex`");
                }
                self.push(escaped);
            }
            '$' if self.open_quote == Some('"') && next.is_some_and(starts_variable_name) => {
                self.caveat = Some(
                    "an environment variable was copied as text; write its value into the result",
                );
                self.push(character);
            }
            '"' | '\'' if self.open_quote.is_none() => self.open_quote = Some(character),
            _ => self.read_plain(character),
        }
        Ok(())
    }

    /// Handles one character while splitting a line into words by keepalived's quoting rules. `rest` is the remainder
    /// of the line.
    fn read_keepalived(&mut self, character: char, rest: &mut Peekable<Chars<'_>>) {
        if let Some(quote) = self.open_quote {
            // A backslash escapes nothing but the closing quote.
            if character == '\\' && rest.next_if_eq(&quote).is_some() {
                self.push(quote);
            } else {
                self.read_plain(character);
            }
            return;
        }

        let next = rest.peek().copied();
        match character {
            '"' => self.open_quote = Some(character),
            // Single quotes count only around a command. Elsewhere, as in a password, they are part of the word.
            '\'' if self.word.is_none() && may_be_command(&self.words) => {
                self.open_quote = Some(character);
            }
            '{' if next.is_none_or(char::is_whitespace) => {
                // A brace is a word of its own, even directly after another.
                self.end_word();
                self.push(character);
            }
            _ => self.read_plain(character),
        }
    }

    /// Reads a character that closes the open quote, separates words, or else belongs to the current word.
    fn read_plain(&mut self, character: char) {
        if self.open_quote == Some(character) {
            self.open_quote = None;
        } else if self.open_quote.is_none() && character.is_whitespace() {
            self.end_word();
        } else {
            self.push(character);
        }
    }

    fn push(&mut self, character: char) {
        self.word.get_or_insert_default().push(character);
    }

    fn end_word(&mut self) {
        self.words.extend(self.word.take());
    }
}

fn starts_variable_name(character: char) -> bool {
    character == '{' || character.is_alphabetic()
}

/// Whether the word after `earlier_words` may be a command. keepalived honours single quotes only there.
fn may_be_command(earlier_words: &[String]) -> bool {
    earlier_words.first().is_some_and(|keyword| keyword != "auth_pass")
}

/// Decodes the HAProxy escape sequence that follows a backslash. Returns `None` for an invalid hexadecimal escape.
/// Before an ordinary character, the backslash stands for itself (HAProxy's configuration manual, §2.2).
fn unescape(rest: &mut Peekable<Chars<'_>>) -> Option<char> {
    match rest.next_if(|next| " #\\'\"$rntx".contains(*next)) {
        Some('r') => Some('\r'),
        Some('n') => Some('\n'),
        Some('t') => Some('\t'),
        Some('x') => {
            let high = rest.next()?.to_digit(16)?;
            let low = rest.next()?.to_digit(16)?;
            char::from_u32(high * 16 + low)
        }
        Some(escaped) => Some(escaped),
        None => Some('\\'),
    }
}
