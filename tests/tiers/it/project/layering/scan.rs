//! Finds the paths in Rust source. It reads tokens and not a syntax tree, which would leave out the
//! arguments of macros.

use proc_macro2::{Ident, TokenTree};
use syn::{
    Token, UseTree,
    ext::IdentExt,
    parse::{ParseStream, Parser},
};

/// A path such as `a::b`, or a single identifier or keyword.
pub(super) struct Path {
    pub(super) text: String,
    /// The number of inline modules around it.
    pub(super) depth: usize,
}

/// Returns the paths in `source`. Groups are expanded: `a::{b, c::d}` yields `a::b` and `a::c::d`.
pub(super) fn paths(source: &str) -> Vec<Path> {
    let scan_file = |input: ParseStream<'_>| scan(input, 0);
    scan_file.parse_str(source).unwrap()
}

fn scan(input: ParseStream<'_>, depth: usize) -> syn::Result<Vec<Path>> {
    let mut found: Vec<Path> = Vec::new();

    while !input.is_empty() {
        match input.parse()? {
            TokenTree::Ident(word) if word == "use" && !input.peek(Token![<]) => {
                input.parse::<Option<Token![::]>>()?;
                let imports = expand("", &input.parse()?);
                found.extend(imports.into_iter().map(|text| Path { text, depth }));
            }
            TokenTree::Ident(first) => {
                let mut text = first.to_string();
                while input.peek(Token![::]) && input.peek3(Ident::peek_any) {
                    input.parse::<Token![::]>()?;
                    text = format!("{text}::{}", Ident::parse_any(input)?);
                }
                found.push(Path { text, depth });
            }
            TokenTree::Group(group) => {
                let is_module = matches!(&found[..], [.., keyword, _name] if keyword.text == "mod");
                let depth = depth + usize::from(is_module);
                let scan_group = |input: ParseStream<'_>| scan(input, depth);
                found.extend(scan_group.parse2(group.stream())?);
            }
            TokenTree::Punct(_) | TokenTree::Literal(_) => {}
        }
    }
    Ok(found)
}

fn expand(prefix: &str, tree: &UseTree) -> Vec<String> {
    match tree {
        UseTree::Path(path) => expand(&format!("{prefix}{}::", path.ident), &path.tree),
        UseTree::Name(name) => vec![format!("{prefix}{}", name.ident)],
        UseTree::Rename(rename) => vec![format!("{prefix}{}", rename.ident)],
        UseTree::Glob(_) => vec![format!("{prefix}*")],
        UseTree::Group(group) => group
            .items
            .iter()
            .flat_map(|item| expand(prefix, item))
            .collect(),
    }
}
