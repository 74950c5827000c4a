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
        let is_punct = |token: &TokenTree, punct| matches!(token, TokenTree::Punct(it) if it.as_char() == punct);
        let mut path = prefix.to_vec();
        let mut is_test = false;

        for (index, token) in tokens.iter().enumerate() {
            let path_continues = matches!(&tokens[index + 1..], [a, b, next, ..] if is_punct(a, ':') && is_punct(b, ':')
                && !matches!(next, TokenTree::Punct(_)));
            match token {
                TokenTree::Group(group) if is_test => is_test = group.delimiter() != Delimiter::Brace,
                _ if is_test => is_test = !is_punct(token, ';'),
                TokenTree::Group(group) if index > 0 && is_punct(&tokens[index - 1], '#') => {
                    let attribute = group.stream().to_string().replace(' ', "");
                    is_test = attribute == "cfg(test)" || attribute.starts_with("cfg(all(test");
                }
                TokenTree::Group(group) => self.collect(group.stream(), &std::mem::replace(&mut path, prefix.to_vec())),
                // An import alias (`as Raw`) is not a path.
                TokenTree::Ident(_)
                    if !prefix.is_empty() && index > 0 && matches!(tokens[index - 1], TokenTree::Ident(_)) => {}
                TokenTree::Ident(name) if name != "use" => {
                    path.push(name.to_string());
                    if !path_continues {
                        self.paths.push((name.span().start().line, std::mem::replace(&mut path, prefix.to_vec())));
                    }
                }
                _ => {}
            }
        }
    }
}

/// Reads all Rust files below a directory of the repository.
pub(crate) fn read_sources(directory: &str) -> Vec<Source> {
    let mut found = Vec::new();
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(directory)).unwrap().map(Result::unwrap) {
        let file = format!("{directory}/{}", entry.file_name().display());
        if entry.path().is_dir() {
            found.extend(read_sources(&file));
        } else if file.ends_with(".rs") {
            found.push(Source::new(&file, &fs::read_to_string(entry.path()).unwrap()));
        }
    }
    found
}
