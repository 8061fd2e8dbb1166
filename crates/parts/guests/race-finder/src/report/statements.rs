//! Parses C functions just well enough to insert a new statement before or after an existing
//! statement. Macros are not expanded, and all branches of `#if` are read.

/// A statement that is the first code on its line. Line numbers start at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Statement {
    pub(super) first: usize,
    /// The line of the closing semicolon. `None` for a compound statement, or if more code follows
    /// on that line.
    pub(super) last: Option<usize>,
    pub(super) kind: Kind,
    /// Whether the statement is the body of an `if`, an `else` or a loop, without braces.
    pub(super) is_unbraced: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Declaration,
    /// `return`, `goto`, `break` or `continue`.
    Jump,
    Other,
}

/// A word or a punctuation mark, and its line.
type Token<'a> = (&'a str, usize);

/// Returns the innermost statement that contains `line`. If the line is in no statement (a
/// function's signature, for example), returns the function's next statement, or its last statement
/// if none follows.
pub(super) fn statement_at_line(text: &str, line: usize) -> Option<Statement> {
    let tokens = tokenize(text);
    let mut parser = Parser {
        tokens: &tokens,
        at: 0,
        found: Vec::new(),
    };
    let mut head = None;
    while let Some(&(token, number)) = tokens.get(parser.at) {
        let first = *head.get_or_insert(number);
        // At file scope, `) {` starts a function body.
        if token == "{" && parser.at > 0 && tokens[parser.at - 1].0 == ")" {
            parser.found.clear();
            parser.parse_block(0);
            if (first..=parser.line()).contains(&line) {
                let all = || parser.found.iter();
                let around = all().filter(|(one, end)| (one.first..=*end).contains(&line));
                let best = around.max_by_key(|(one, _)| one.first);
                let later = all().filter(|(one, _)| one.first > line);
                let next = later.min_by_key(|(one, _)| one.first);
                return best
                    .or(next)
                    .or_else(|| all().next_back())
                    .map(|found| found.0);
            }
            head = None;
        } else {
            head = head.filter(|_| token != ";");
            parser.skip_token_tree();
        }
    }
    None
}

struct Parser<'a> {
    tokens: &'a [Token<'a>],
    at: usize,
    /// The statements parsed so far, each with the number of its last line.
    found: Vec<(Statement, usize)>,
}

impl<'a> Parser<'a> {
    /// Looks `ahead` tokens past the cursor. Returns an empty string past the end of the input.
    fn peek(&self, ahead: usize) -> &'a str {
        self.tokens.get(self.at + ahead).map_or("", |token| token.0)
    }

    /// Returns the line of the last token consumed.
    fn line(&self) -> usize {
        let read = &self.tokens[..self.at.min(self.tokens.len())];
        read.last().map_or(0, |token| token.1)
    }

    /// Skips a token, or a pair of brackets with their content.
    fn skip_token_tree(&mut self) {
        let mut depth = 0_usize;
        loop {
            match self.peek(0) {
                "(" | "[" | "{" => depth += 1,
                ")" | "]" | "}" => depth = depth.saturating_sub(1),
                "" => depth = 0,
                _ => {}
            }
            self.at += 1;
            if depth == 0 {
                return;
            }
        }
    }

    fn parse_block(&mut self, depth: usize) {
        self.at += 1;
        while !matches!(self.peek(0), "}" | "") {
            self.parse_statement(false, depth + 1);
        }
        self.at += 1;
    }

    fn parse_statement(&mut self, is_unbraced: bool, depth: usize) {
        if depth > DEPTH_MAX {
            return self.skip_token_tree();
        }
        if self.peek(0) == "{" {
            return self.parse_block(depth);
        }
        if self.peek(0) == "case" || is_word(self.peek(0)) && self.peek(1) == ":" {
            while !matches!(self.peek(0), ":" | "") {
                self.skip_token_tree();
            }
            return self.skip_token_tree();
        }
        let Some(&(word, first)) = self.tokens.get(self.at) else {
            return;
        };
        let (starts_line, kind) = (self.line() < first, self.statement_kind());
        let is_simple = !self.parse_compound_statement(word, depth);
        if is_simple {
            while !matches!(self.peek(0), ";" | "}" | "") {
                self.skip_token_tree();
            }
            self.at += usize::from(self.peek(0) == ";");
        }
        let end = self.line();
        let ends_line = self.tokens.get(self.at).is_none_or(|next| next.1 > end);
        let last = (is_simple && ends_line).then_some(end);
        // Braces can be added around a body only if it occupies complete lines.
        if starts_line && (!is_unbraced || last.is_some()) {
            let statement = Statement {
                first,
                last,
                kind,
                is_unbraced,
            };
            self.found.push((statement, end));
        }
    }

    /// Parses a control statement with its body. Returns `false`, possibly after consuming tokens,
    /// for a simple statement.
    fn parse_compound_statement(&mut self, word: &str, depth: usize) -> bool {
        if word == "do" {
            self.skip_token_tree();
            self.parse_statement(true, depth + 1);
            while !matches!(self.peek(0), ";" | "") {
                self.skip_token_tree();
            }
            self.skip_token_tree();
            return true;
        }
        if !is_word(word) || word == "return" || self.peek(1) != "(" {
            return false;
        }
        self.skip_token_tree();
        self.skip_token_tree();
        // Macros such as `list_for_each` are followed by a body too.
        let is_keyword = matches!(word, "if" | "for" | "while" | "switch");
        if !is_keyword && self.peek(0) != "{" && !is_word(self.peek(0)) {
            return false;
        }
        self.parse_statement(true, depth + 1);
        if word == "if" && self.peek(0) == "else" {
            self.skip_token_tree();
            self.parse_statement(true, depth + 1);
        }
        true
    }

    fn statement_kind(&self) -> Kind {
        let word = self.peek(0);
        let declares = ["DECLARE_", "DEFINE_", "LIST_HEAD"];
        match word {
            "return" | "goto" | "break" | "continue" => Kind::Jump,
            "do" | "asm" => Kind::Other,
            _ if declares.iter().any(|start| word.starts_with(start)) => Kind::Declaration,
            _ if is_word(word) && is_word(self.peek(1)) => Kind::Declaration,
            _ if is_word(word) && self.peek(1) == "*" && self.peek(2) != "=" => Kind::Declaration,
            _ => Kind::Other,
        }
    }
}

fn is_word(token: &str) -> bool {
    token.starts_with(is_identifier_char)
}

fn is_identifier_char(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Splits `text` into tokens, skipping comments and preprocessor directives.
fn tokenize(text: &str) -> Vec<Token<'_>> {
    let (mut tokens, mut line) = (Vec::new(), 1);
    let mut rest = text.trim_start_matches('\u{feff}');
    while let Some(first) = rest.chars().next() {
        let (length, is_token) = match first {
            '/' if rest.starts_with("/*") => (rest[2..].find("*/").map(|at| at + 4), false),
            '/' if rest.starts_with("//") => (rest.find('\n'), false),
            '#' => (directive_length(rest), false),
            '"' | '\'' => (literal_length(rest, first), true),
            _ if is_identifier_char(first) => {
                (rest.find(|character| !is_identifier_char(character)), true)
            }
            _ => (Some(first.len_utf8()), !first.is_whitespace()),
        };
        let (token, after) = rest.split_at(length.unwrap_or(rest.len()));
        tokens.extend(is_token.then_some((token, line)));
        line += token.matches('\n').count();
        rest = after;
    }
    tokens
}

/// Returns the length of a preprocessor directive, including continuation lines and comments.
fn directive_length(text: &str) -> Option<usize> {
    let mut ends = text.match_indices('\n').map(|(at, _)| at);
    ends.find(|&end| {
        let before = text[..end].trim_end_matches('\r');
        !before.ends_with('\\') && before.rfind("/*") <= before.rfind("*/")
    })
}

/// Returns the length of the string or character literal at the start of `text`, including its
/// quotes.
fn literal_length(text: &str, quote: char) -> Option<usize> {
    let mut is_escaped = false;
    let end = text.char_indices().skip(1).find(|&(_, character)| {
        let is_end = !is_escaped && (character == quote || character == '\n');
        is_escaped = !is_escaped && character == '\\';
        is_end
    });
    end.map(|(at, _)| at + 1)
}

/// Maximum nesting depth of statements.
const DEPTH_MAX: usize = 200;

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"#define OPEN { \
    (
static const struct ops all = { .run = run };
static int run(struct thing *one,
               int count)
{
    struct part *part = one->part; /* } */
    list_for_each(part, &one->parts)
        use(part, "};",
            count);
    if (count) {
        count *= 2;
    } else if (one->ready)
        return (1);
    switch (count) {
    case 1:
        do
            count++;
        while (count < 9);
    }
out:
    *one = none;
}
"#;

    #[test]
    fn line_maps_to_innermost_statement() {
        for (line, first, last, kind, is_unbraced) in [
            (4, 7, Some(7), Kind::Declaration, false),
            (7, 7, Some(7), Kind::Declaration, false),
            (8, 8, None, Kind::Other, false),
            (10, 9, Some(10), Kind::Other, true),
            (12, 12, Some(12), Kind::Other, false),
            (13, 11, None, Kind::Other, false),
            (14, 14, Some(14), Kind::Jump, true),
            (16, 15, None, Kind::Other, false),
            (18, 18, Some(18), Kind::Other, true),
            (19, 17, None, Kind::Other, false),
            (21, 22, Some(22), Kind::Other, false),
            (23, 22, Some(22), Kind::Other, false),
        ] {
            let expected = Statement {
                first,
                last,
                kind,
                is_unbraced,
            };
            assert_eq!(statement_at_line(TEXT, line), Some(expected), "line {line}");
            let windows = format!("\u{feff}{}", TEXT.replace('\n', "\r\n"));
            assert_eq!(
                statement_at_line(&windows, line),
                Some(expected),
                "line {line}"
            );
        }
        assert_eq!(
            [0, 1, 3, 24].map(|line| statement_at_line(TEXT, line)),
            [None; 4]
        );
    }

    #[test]
    fn parser_terminates_on_malformed_source() {
        for end in 0..TEXT.len() {
            assert_eq!(statement_at_line(&TEXT[..end], 30), None);
        }
        assert_eq!(
            statement_at_line(&format!("f() {}", "{".repeat(100_000)), 1),
            None
        );
    }
}
