//! Extracts the paths that source files refer to, ignoring comments, strings and tests.

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use std::{fs, path::Path};

pub(crate) struct Source {
    /// Path from the repository root, with `/`.
    pub(crate) file: String,
    /// Each path with its line, `a::{b, c}` as `a::b` and `a::c`. A lone name is a path too.
    pub(crate) paths: Vec<(usize, Vec<String>)>,
}

impl Source {
    pub(crate) fn new(file: &str, text: &str) -> Self {
        let mut source = Self { file: file.into(), paths: Vec::new() };
        if !file.ends_with("/tests.rs") && !file.contains("/tests/") {
            source.collect(text.parse().unwrap(), &[]);
        }
        source
    }

    fn collect(&mut self, tokens: TokenStream, prefix: &[String]) {
        let tokens: Vec<_> = tokens.into_iter().collect();
        let is = |token: &TokenTree, mark| matches!(token, TokenTree::Punct(it) if it.as_char() == mark);
        let mut path = prefix.to_vec();
        let mut is_test = false;

        for (at, token) in tokens.iter().enumerate() {
            let goes_on = matches!(&tokens[at + 1..], [a, b, next, ..] if is(a, ':') && is(b, ':')
                && !matches!(next, TokenTree::Punct(_)));
            match token {
                TokenTree::Group(group) if is_test => is_test = group.delimiter() != Delimiter::Brace,
                _ if is_test => is_test = !is(token, ';'),
                TokenTree::Group(group) if at > 0 && is(&tokens[at - 1], '#') => {
                    let attribute = group.stream().to_string().replace(' ', "");
                    is_test = attribute == "cfg(test)" || attribute.starts_with("cfg(all(test");
                }
                TokenTree::Group(group) => self.collect(group.stream(), &std::mem::replace(&mut path, prefix.to_vec())),
                // An import alias (`as Raw`) is not a path.
                TokenTree::Ident(_)
                    if !prefix.is_empty() && at > 0 && matches!(tokens[at - 1], TokenTree::Ident(_)) => {}
                TokenTree::Ident(name) if name != "use" => {
                    path.push(name.to_string());
                    if !goes_on {
                        self.paths.push((name.span().start().line, std::mem::replace(&mut path, prefix.to_vec())));
                    }
                }
                _ => {}
            }
        }
    }
}

/// Reads all Rust files below a directory of the repository.
pub(crate) fn sources(folder: &str) -> Vec<Source> {
    let mut found = Vec::new();
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(folder)).unwrap().map(Result::unwrap) {
        let file = format!("{folder}/{}", entry.file_name().display());
        if entry.path().is_dir() {
            found.extend(sources(&file));
        } else if file.ends_with(".rs") {
            found.push(Source::new(&file, &fs::read_to_string(entry.path()).unwrap()));
        }
    }
    found
}
