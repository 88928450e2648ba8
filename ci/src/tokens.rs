//! Just enough of Rust's grammar to tell code from comments and strings, and to see which paths the code names.

use proc_macro2::{Delimiter, LexError, Spacing, Span, TokenStream, TokenTree};

/// A piece of code: an identifier, `::`, or any other single character.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Token {
    /// As written; a raw identifier without its `r#`.
    pub text: String,
    /// Its line, from 1.
    pub line: usize,
    /// Whether it is inside of a `#[cfg(test)]` module.
    pub in_tests: bool,
}

impl Token {
    /// Whether it is a name or a keyword.
    #[must_use]
    pub fn is_word(&self) -> bool {
        self.text.starts_with(|c: char| c.is_alphabetic() || c == '_')
    }
}

/// The code of a file, without comments, literals and lifetimes. Doc comments are `#[doc =]`.
///
/// # Errors
/// Brackets or quotes that do not close.
pub fn tokens(text: &str) -> Result<Vec<Token>, LexError> {
    let mut tokens = Vec::new();
    flatten(text.parse()?, false, &mut tokens);
    Ok(tokens)
}

fn flatten(code: TokenStream, in_tests: bool, tokens: &mut Vec<Token>) {
    let token = |text: &str, span: Span| Token { text: text.to_owned(), line: span.start().line, in_tests };
    // Where the item begins that the next token is of.
    let mut item = tokens.len();
    let mut code = code.into_iter().peekable();
    while let Some(tree) = code.next() {
        match tree {
            TokenTree::Literal(_) => {}
            TokenTree::Ident(word) => tokens.push(token(word.to_string().trim_start_matches("r#"), word.span())),
            TokenTree::Punct(mark) if mark.as_char() == '\'' => drop(code.next()),
            TokenTree::Punct(mark) => {
                let is_open = mark.as_char() == ':' && mark.spacing() == Spacing::Joint;
                let is_path = is_open && code.next_if(|next| next.to_string() == ":").is_some();
                tokens.push(token(&if is_path { "::".to_owned() } else { mark.to_string() }, mark.span()));
            }
            TokenTree::Group(group) => {
                let (open, close) = match group.delimiter() {
                    Delimiter::Brace => ("{", "}"),
                    Delimiter::Bracket => ("[", "]"),
                    Delimiter::Parenthesis | Delimiter::None => ("(", ")"),
                };
                let has = |words| (item..tokens.len()).any(|at| starts_with(&tokens[at..], words));
                let is_tests = open == "{" && has(&["mod"][..]) && has(&["[", "cfg", "(", "test", ")"][..]);
                tokens.push(token(open, group.span_open()));
                flatten(group.stream(), in_tests || is_tests, tokens);
                tokens.push(token(close, group.span_close()));
            }
        }
        if tokens.last().is_some_and(|last| last.text == ";" || last.text == "}") {
            item = tokens.len();
        }
    }
}

/// Whether some code begins with these tokens.
#[must_use]
pub fn starts_with(code: &[Token], words: &[&str]) -> bool {
    code.iter().map(|token| token.text.as_str()).take(words.len()).eq(words.iter().copied())
}

/// A path that the code names, groups taken apart: `use a::{b, c::d}` names `a::b` and `a::c::d`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Path {
    /// Its parts; `*` is one.
    pub parts: Vec<String>,
    /// The line of its last part.
    pub line: usize,
}

impl Path {
    /// Whether it begins with these parts.
    #[must_use]
    pub fn starts_with(&self, parts: &[&str]) -> bool {
        self.parts.len() >= parts.len() && self.parts.iter().zip(parts).all(|(a, b)| a == b)
    }
}

/// All paths of some code, single names included.
#[must_use]
pub fn paths(tokens: &[Token]) -> Vec<Path> {
    let (mut paths, mut at) = (Vec::new(), 0);
    while at < tokens.len() {
        let leading = tokens[at].text == "::";
        let start = if leading { at + 1 } else { at };
        if tokens.get(start).is_some_and(Token::is_word) {
            at = path(tokens, start, &[], &mut paths);
        } else {
            at += 1;
        }
    }
    paths
}

/// Reads the path at `at`, below `prefix`; answers where it ends.
fn path(tokens: &[Token], mut at: usize, prefix: &[String], paths: &mut Vec<Path>) -> usize {
    let mut parts = prefix.to_vec();
    let mut line = tokens[at].line;
    loop {
        parts.push(tokens[at].text.clone());
        line = tokens[at].line.max(line);
        at += 1;
        if tokens.get(at).is_none_or(|token| token.text != "::") {
            break;
        }
        match tokens.get(at + 1) {
            Some(token) if token.is_word() || token.text == "*" => at += 1,
            Some(token) if token.text == "{" => return group(tokens, at + 2, &parts, paths),
            _ => break,
        }
    }
    paths.push(Path { parts, line });
    at
}

/// Reads what is in the braces of a `use`, from behind the opening one; answers where it ends.
fn group(tokens: &[Token], mut at: usize, prefix: &[String], paths: &mut Vec<Path>) -> usize {
    while let Some(token) = tokens.get(at) {
        match token.text.as_str() {
            "}" => return at + 1,
            // The name that an import is given here is none of the path.
            "as" => at += 2,
            "{" => at = group(tokens, at + 1, prefix, paths),
            _ if token.is_word() || token.text == "*" => at = path(tokens, at, prefix, paths),
            _ => at += 1,
        }
    }
    at
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> String {
        tokens(text).unwrap().into_iter().map(|token| token.text).collect::<Vec<_>>().join(" ")
    }

    fn named(text: &str) -> Vec<String> {
        paths(&tokens(text).unwrap()).into_iter().map(|path| path.parts.join("::")).collect()
    }

    #[test]
    fn comments_and_strings_are_no_code() {
        assert_eq!(words("a // b\nc /* d /* e */ f */ g"), "a c g");
        assert_eq!(words(r##"a "b \" c" d r"e" f r#"g " h"# i b"j" k br#"l"# m"##), "a d f i k m");
        assert_eq!(words(r"a 'b' c '\'' d '\u{61}' e b'f' g"), "a c d e g");
        assert_eq!(words("fn f<'a>(x: &'a str) {}"), "fn f < > ( x : & str ) { }");
        assert_eq!(words("r#type"), "type");
        assert!(tokens("\"never closed").is_err());
        assert!(tokens("/* never closed").is_err());
    }

    #[test]
    fn lines_are_counted_through_comments_and_strings() {
        let lines: Vec<usize> =
            tokens("a\n/*\n*/ b \"\n\" c\nd").unwrap().into_iter().map(|token| token.line).collect();
        assert_eq!(lines, [1, 3, 4, 5]);
    }

    #[test]
    fn groups_are_taken_apart() {
        assert_eq!(
            named("use std::{fs, io::{self, Read as R}, net::*};")[1..],
            ["std::fs", "std::io::self", "std::io::Read", "std::net::*"]
        );
        assert_eq!(named("::std::fs::read(x)"), ["std::fs::read", "x"]);
        assert_eq!(named("std :: fs\n:: read"), ["std::fs::read"]);
    }

    #[test]
    fn test_modules_are_seen_to_their_ends() {
        let code =
            tokens("a #[cfg(test)] mod t { b { c } } d #[cfg(test)] use e; mod f { x } #[cfg(test)] mod u; g { y }")
                .unwrap();
        let seen: Vec<&str> = code.iter().filter(|t| t.in_tests && t.is_word()).map(|t| t.text.as_str()).collect();
        assert_eq!(seen, ["b", "c"]);
    }
}
