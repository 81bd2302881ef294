//! Parses keepalived and HAProxy files into statements.

use std::fmt::Display;
use std::iter::Peekable;
use std::path::Path;
use std::rc::Rc;
use std::str::Chars;

use anyhow::{Context as _, Error, Result, anyhow, ensure};

use super::messages::Level;
use super::statement::Statement;
use super::{Environment, MAX_BYTES};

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

    /// Whether a word opens or closes a block. Only keepalived has such braces.
    fn is_brace(self, word: &str) -> bool {
        self == Self::Keepalived && (word == "{" || word == "}")
    }
}

/// A file that is being parsed.
struct SourceFile<'a> {
    path: &'a Path,
    /// The path as messages show it.
    name: Rc<str>,
    dialect: Dialect,
    /// The number of includes that led to this file.
    include_depth: usize,
}

impl<'a> SourceFile<'a> {
    fn new(path: &'a Path, dialect: Dialect, include_depth: usize) -> Self {
        Self { path, name: path.display().to_string().into(), dialect, include_depth }
    }

    fn error(&self, line: usize, cause: impl Display) -> Error {
        anyhow!("{}, line {line}: {cause}", self.name)
    }
}

pub(super) struct Parser<'a> {
    environment: &'a dyn Environment,
    bytes: usize,
    files: usize,
    statements: u64,
    /// The open blocks, innermost last.
    open_blocks: Vec<Statement>,
    top_level: Vec<Statement>,
}

impl<'a> Parser<'a> {
    pub(super) fn new(environment: &'a dyn Environment) -> Self {
        Self {
            environment,
            bytes: 0,
            files: 0,
            statements: 0,
            open_blocks: Vec::new(),
            top_level: Vec::new(),
        }
    }

    /// Parses a keepalived or HAProxy file, with its includes. Returns which of the two it is, and its top-level
    /// statements.
    pub(super) fn parse(&mut self, path: &Path) -> Result<(Dialect, Vec<Statement>)> {
        let text = self.read(path)?;
        let dialect = Dialect::detect(&text);
        let include_depth = 0;
        self.parse_text(&text, &SourceFile::new(path, dialect, include_depth))?;

        match self.open_blocks.last() {
            Some(block) => Err(block.error("missing }")),
            None => Ok((dialect, std::mem::take(&mut self.top_level))),
        }
    }

    /// Reads a file as text, without a byte order mark and with Unix line ends. Fails if it is binary, or if all files
    /// together exceed the import's limits.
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

        // keepalived and HAProxy accept invalid UTF-8 in comments, so it is replaced here. Outside of comments, the
        // replacement character is rejected when its line is split.
        let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
        ensure!(!text.contains('\0'), "{shown}: not a text file; save it as UTF-8");
        Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
    }

    /// Adds the statements in a file's `text` to the open block.
    fn parse_text(&mut self, text: &str, file: &SourceFile<'_>) -> Result<()> {
        for (line_text, line) in text.lines().zip(1..) {
            self.parse_line(line_text, line, file)?;
        }
        Ok(())
    }

    /// Parses `text`, which is line number `line` of `file`: adds its statements, and opens or closes a block at each
    /// brace.
    fn parse_line(&mut self, text: &str, line: usize, file: &SourceFile<'_>) -> Result<()> {
        let dialect = file.dialect;
        let Line { words: line_words, caveat } =
            split(text, dialect).map_err(|cause| file.error(line, cause))?;

        // A line of keepalived may hold several statements, each ended by a brace.
        for part in line_words.split_inclusive(|word| dialect.is_brace(word)) {
            let mut words = part.to_vec();
            let brace = words.pop_if(|word| dialect.is_brace(word));

            if !words.is_empty() {
                let statement = Statement {
                    id: self.next_id().map_err(|cause| file.error(line, cause))?,
                    file: Rc::clone(&file.name),
                    line,
                    words,
                    caveat,
                    ..Statement::default()
                };
                match dialect {
                    Dialect::Keepalived => self.add_keepalived(statement, file)?,
                    Dialect::HaProxy => self.add_haproxy(statement)?,
                }
            }

            if let Some(brace) = brace {
                self.apply_brace(&brace).map_err(|cause| file.error(line, cause))?;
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
        self.open_blocks.last_mut().map_or(&mut self.top_level, |block| &mut block.children)
    }

    /// Handles a brace in a keepalived file: `{` opens the preceding statement as a block, and `}` closes the innermost
    /// block and puts it back into its parent.
    fn apply_brace(&mut self, brace: &str) -> Result<(), &'static str> {
        if brace == "{" {
            let block = self.current_block().pop().ok_or("unexpected {")?;
            self.open_blocks.push(block);
        } else {
            let block = self.open_blocks.pop().ok_or("unexpected }")?;
            self.current_block().push(block);
        }
        if self.open_blocks.len() > MAX_NESTING {
            Err("blocks are nested too deeply")
        } else {
            Ok(())
        }
    }

    /// Adds a statement of the keepalived file `file` to the open block, or parses the files that it includes. Fails on
    /// keepalived's conditions and parameters, which cannot be imported.
    fn add_keepalived(&mut self, statement: Statement, file: &SourceFile<'_>) -> Result<()> {
        let is_preprocessor_line = statement.keyword().starts_with(['@', '$', '~']);
        let uses_parameter = statement.words.iter().any(|word| word.starts_with("${"));
        if is_preprocessor_line || uses_parameter {
            return Err(statement.error(
                "conditions and parameters are not supported; write them out for this host",
            ));
        }

        // Variants such as `includer` differ from `include` only in how strictly keepalived treats missing files.
        let is_include = matches!(
            statement.keyword().strip_prefix("include"),
            Some("" | "r" | "m" | "w" | "b" | "a")
        );
        if is_include {
            return self.include(statement, file);
        }
        self.current_block().push(statement);
        Ok(())
    }

    /// Parses the files that match keepalived's `include PATTERN`, where the pattern is relative to `including_file`.
    /// If none matches, the user is warned.
    fn include(&mut self, statement: Statement, including_file: &SourceFile<'_>) -> Result<()> {
        let depth = including_file.include_depth;
        ensure!(
            depth < MAX_INCLUDE_DEPTH,
            statement.error(format!("more than {MAX_INCLUDE_DEPTH} levels of includes"))
        );

        let pattern = statement.take_word(1)?;
        let paths = self.environment.glob(&including_file.path.with_file_name(pattern));
        if paths.is_empty() {
            // A wildcard may rightly match nothing, but a named file should exist.
            let level = if pattern.contains('*') { Level::Different } else { Level::Breaking };
            statement.omit(level, "no file matches");
            // The statement is kept only so that its note is reported.
            self.top_level.push(statement);
        }

        for path in &paths {
            let text = self.read(path)?;
            self.parse_text(&text, &SourceFile::new(path, Dialect::Keepalived, depth + 1))?;
        }
        Ok(())
    }

    /// Adds a line of an HAProxy file, either as a new section or to the current one. Fails on HAProxy's `.if`
    /// conditions, which cannot be imported.
    fn add_haproxy(&mut self, statement: Statement) -> Result<()> {
        ensure!(
            statement.keyword() != ".if",
            statement.error("conditions are not supported; write them out for this host")
        );

        if HAPROXY_SECTIONS.contains(&statement.keyword()) {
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

/// Splits a line into words by the quoting rules of keepalived or HAProxy, and drops its comment, which in both may
/// begin inside a word. Fails on invalid UTF-8, a bad escape or an unclosed quote.
fn split(line: &str, dialect: Dialect) -> Result<Line, &'static str> {
    let mut splitter = Splitter::default();
    let mut rest = line.chars().peekable();

    while let Some(character) = rest.next() {
        // Decoding has put this character in place of invalid bytes.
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
                // An opening brace is a word of its own, even directly after another word.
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

/// Whether the word after `earlier_words` may be a command line, the only kind of value in which keepalived honours
/// single quotes. This is an approximation: it excludes only a statement's keyword and the password of `auth_pass`.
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
