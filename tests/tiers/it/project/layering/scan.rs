//! Finds the paths in Rust source. It reads tokens and not a syntax tree, which would leave out the
//! arguments of macros.

use proc_macro2::{Delimiter, Group, Ident, TokenTree};
use syn::{
    Token, UseTree,
    ext::IdentExt,
    parse::{ParseStream, Parser},
};

/// The keywords that precede the name of a new item.
const ITEM_KEYWORDS: [&str; 8] = [
    "const", "enum", "fn", "mod", "static", "struct", "trait", "type",
];

/// A path such as `a::b`, or a single identifier or keyword.
pub(super) struct Path {
    pub(super) text: String,
    pub(super) role: Role,
    pub(super) scope: Scope,
}

#[derive(PartialEq)]
pub(super) enum Role {
    /// It follows `use`, and gets this name. That of a glob is `*`.
    Import(String),
    /// It names a new module.
    Module,
    /// It names another new item of a module.
    Item,
    Other,
}

/// What surrounds a path in its file.
#[derive(Clone, Default)]
pub(super) struct Scope {
    /// The names of the inline modules, from the outermost.
    pub(super) modules: Vec<String>,
    /// Whether it is in an item with `#[cfg(test)]`.
    pub(super) is_test: bool,
    /// Whether it is in brackets within its module, such as those of a function or an `impl`.
    is_nested: bool,
}

/// Returns the paths in `source`. Groups are expanded: `a::{b, c::d}` yields `a::b` and `a::c::d`.
pub(super) fn paths(source: &str) -> Vec<Path> {
    let scan_file = |input: ParseStream<'_>| scan(input, &Scope::default());
    scan_file.parse_str(source).unwrap()
}

fn scan(input: ParseStream<'_>, outer: &Scope) -> syn::Result<Vec<Path>> {
    let mut found: Vec<Path> = Vec::new();
    let mut scope = outer.clone();

    while !input.is_empty() {
        match input.parse()? {
            TokenTree::Ident(word) if word == "use" && !input.peek(Token![<]) => {
                input.parse::<Option<Token![::]>>()?;
                found.extend(expand("", &input.parse()?, &scope));
            }
            TokenTree::Ident(first) => {
                let mut text = first.to_string();
                while input.peek(Token![::]) && input.peek3(Ident::peek_any) {
                    input.parse::<Token![::]>()?;
                    text = format!("{text}::{}", Ident::parse_any(input)?);
                }

                let role = match found.last().map(|previous| previous.text.as_str()) {
                    _ if text.contains("::") => Role::Other,
                    Some("mod") => Role::Module,
                    Some(word) if ITEM_KEYWORDS.contains(&word) && !scope.is_nested => Role::Item,
                    Some(_) | None => Role::Other,
                };
                let scope = scope.clone();
                found.push(Path { text, role, scope });
            }
            TokenTree::Group(group) => {
                let is_block = group.delimiter() == Delimiter::Brace;
                let mut inner = scope.clone();
                match found.last() {
                    Some(path) if is_block && path.role == Role::Module => {
                        inner.modules.push(path.text.clone());
                    }
                    Some(_) | None => inner.is_nested = true,
                }
                let scan_group = |input: ParseStream<'_>| scan(input, &inner);
                found.extend(scan_group.parse2(group.stream())?);

                if is_block {
                    scope.is_test = outer.is_test;
                } else if is_test_attribute(&group) {
                    scope.is_test = true;
                }
            }
            // A comma ends a field or a variant. Within an item's signature, it only makes the rest
            // count as production code.
            TokenTree::Punct(end) if matches!(end.as_char(), ';' | ',') => {
                scope.is_test = outer.is_test;
            }
            TokenTree::Punct(_) | TokenTree::Literal(_) => {}
        }
    }
    Ok(found)
}

fn is_test_attribute(group: &Group) -> bool {
    group.delimiter() == Delimiter::Bracket && group.to_string().replace(' ', "") == "[cfg(test)]"
}

fn expand(prefix: &str, tree: &UseTree, scope: &Scope) -> Vec<Path> {
    let (last, rename) = match tree {
        UseTree::Path(path) => {
            return expand(&format!("{prefix}{}::", path.ident), &path.tree, scope);
        }
        UseTree::Group(group) => {
            let items = group.items.iter();
            return items.flat_map(|item| expand(prefix, item, scope)).collect();
        }
        UseTree::Name(name) => (name.ident.to_string(), None),
        UseTree::Rename(rename) => (rename.ident.to_string(), Some(rename.rename.to_string())),
        UseTree::Glob(_) => ("*".to_owned(), None),
    };

    let text = format!("{prefix}{last}").trim_suffix("::self").to_owned();
    let name = rename.unwrap_or_else(|| text.rsplit("::").next().unwrap().to_owned());
    vec![Path {
        text,
        role: Role::Import(name),
        scope: scope.clone(),
    }]
}
