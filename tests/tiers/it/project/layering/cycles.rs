//! Refuses files that use each other, directly or through other files.
//!
//! To use a re-export is to use both its file and the one that defines the item. A module and its
//! ancestors may use each other, and so may tests.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};

use super::scan::{Path, Role, paths};
use crate::support::repo::{list_files, read_repo_file};

/// The name of a crate, followed by those of the modules within it.
type Module = Vec<String>;

/// For each file, the files that it uses, each with a path by which it does so.
type Uses<'a> = BTreeMap<&'a str, BTreeMap<&'a str, &'a str>>;

/// What a path leads to.
struct Found {
    /// The module that it names, or that defines its item.
    module: Module,
    is_item: bool,
    /// The modules whose imports lead there.
    exporters: Vec<Module>,
}

impl Found {
    fn module(module: Module) -> Self {
        Self {
            module,
            is_item: false,
            exporters: Vec::new(),
        }
    }
}

/// The names in one module. An import within a function counts for the whole module.
#[derive(Default)]
struct Names<'a> {
    file: &'a str,
    modules: BTreeSet<&'a str>,
    items: BTreeSet<&'a str>,
    /// The paths that are imported under each name.
    imports: BTreeMap<&'a str, Vec<&'a str>>,
}

struct Resolver<'a>(BTreeMap<Module, Names<'a>>);

impl<'a> Resolver<'a> {
    fn new(files: &'a BTreeMap<&'a str, Vec<Path>>) -> Self {
        let mut modules: BTreeMap<Module, Names<'a>> = BTreeMap::new();
        for (file, paths) in files {
            modules.entry(module_of(file)).or_default().file = file;

            for path in paths.iter().filter(|path| path.role != Role::Other) {
                let names = modules.entry(module_around(path, file)).or_default();
                names.file = file;
                match &path.role {
                    Role::Import(name) => names.imports.entry(name).or_default().push(&path.text),
                    Role::Module => names.modules.extend([path.text.as_str()]),
                    Role::Item => names.items.extend([path.text.as_str()]),
                    Role::Other => {}
                }
            }
        }
        Self(modules)
    }

    /// Returns the files that define or re-export what `path` names in `module`.
    fn files_of(&self, module: &Module, path: &str) -> Vec<&'a str> {
        let Some(found) = self.resolve(module, path, &[]) else {
            return Vec::new();
        };

        let modules = found.exporters.iter().chain([&found.module]);
        Vec::from_iter(modules.filter_map(|module| Some(self.0.get(module)?.file)))
    }

    /// Returns `None` for a local name, or a dependency's. `pending` has the names that are being
    /// looked up, because an import can lead back to itself, as `use memchr::memchr` does.
    fn resolve(&self, module: &Module, path: &str, pending: &[(&Module, &str)]) -> Option<Found> {
        let mut found = Found::module(module.clone());
        let mut segments = path.split("::").peekable();

        while let Some(segment) = segments.next().filter(|_| !found.is_item) {
            let is_last = segments.peek().is_none();
            match segment {
                "self" | "*" => {}
                "super" => found.module.truncate(found.module.len() - 1),
                "crate" => found.module.truncate(1),
                "oncegate_core" => found.module = vec![segment.to_owned()],
                name => found = self.look_up(&found.module, name, is_last, pending)?,
            }
        }
        Some(found)
    }

    fn look_up(
        &self,
        module: &Module,
        name: &str,
        is_last: bool,
        pending: &[(&Module, &str)],
    ) -> Option<Found> {
        let names = self.0.get(module)?;
        let child = names.modules.get(name);
        let child = child.map(|_| Found::module([&module[..], &[name.to_owned()]].concat()));

        // A module can have the name of a function, and only the module has members.
        if child.is_some() && !is_last {
            return child;
        }
        if names.items.contains(name) {
            let mut found = Found::module(module.clone());
            found.is_item = true;
            return Some(found);
        }
        if pending.contains(&(module, name)) {
            return None;
        }

        let imports = |name| names.imports.get(name).into_iter().flatten();
        let named = imports(name).map(|path| (*path).to_owned());
        let through_globs = imports("*").map(|glob| glob.replace('*', name));
        let imported = named.chain(through_globs).find_map(|path| {
            let mut found = self.resolve(module, &path, &[pending, &[(module, name)]].concat())?;
            found.exporters.push(module.clone());
            Some(found)
        });
        imported.or(child)
    }
}

fn module_of(file: &str) -> Module {
    let (package, path) = file.split_once("src/").unwrap();
    let package = if package.is_empty() {
        "oncegate"
    } else {
        "oncegate_core"
    };

    let modules = path.trim_suffix(".rs").split('/');
    let names = [package]
        .into_iter()
        .chain(modules.filter(|name| *name != "lib"));
    names.map(str::to_owned).collect()
}

fn module_around(path: &Path, file: &str) -> Module {
    [module_of(file), path.scope.modules.clone()].concat()
}

/// Returns the paths of each file, without the files and items that only tests compile.
fn production_paths<'a>(sources: &[(&'a str, &str)]) -> BTreeMap<&'a str, Vec<Path>> {
    let mut files = BTreeMap::new();
    let mut test_modules = Vec::new();

    for &(file, source) in sources {
        let (of_tests, others): (Vec<_>, _) = paths(source)
            .into_iter()
            .partition(|path| path.scope.is_test);
        files.insert(file, others);

        for path in of_tests {
            if path.role == Role::Module {
                test_modules.push([module_around(&path, file), vec![path.text]].concat());
            }
        }
    }

    files.retain(|file, _| {
        let module = module_of(file);
        !test_modules.iter().any(|tests| module.starts_with(tests))
    });
    files
}

fn uses<'a>(files: &'a BTreeMap<&'a str, Vec<Path>>) -> Uses<'a> {
    let resolver = Resolver::new(files);
    let mut uses = Uses::new();

    for (file, paths) in files {
        let own = module_of(file);
        let mut seen = HashSet::new();

        for path in paths {
            if !seen.insert((&path.scope.modules, &path.text)) {
                continue;
            }

            for used in resolver.files_of(&module_around(path, file), &path.text) {
                let other = module_of(used);
                if !own.starts_with(&other) && !other.starts_with(&own) {
                    let of_file = uses.entry(file).or_default();
                    of_file.entry(used).or_insert(&path.text);
                }
            }
        }
    }
    uses
}

/// Returns the files of a shortest cycle, from `start` back to it. Visits only files that sort after
/// `start`, so that a cycle is not found again from each of its files.
fn shortest_cycle<'a>(uses: &Uses<'a>, start: &'a str) -> Option<Vec<&'a str>> {
    let mut visited = BTreeSet::new();
    let mut routes = VecDeque::from([vec![start]]);

    while let Some(route) = routes.pop_front() {
        for (&next, _) in uses.get(route.last()?).into_iter().flatten() {
            let longer = [&route[..], &[next]].concat();
            if next == start {
                return Some(longer);
            }
            if next > start && visited.insert(next) {
                routes.push_back(longer);
            }
        }
    }
    None
}

/// Describes the cycles among `sources`, which are the names and the texts of files.
fn cycles(sources: &[(&str, &str)]) -> Vec<String> {
    let files = production_paths(sources);
    let uses = uses(&files);

    let describe = |cycle: Vec<&str>| {
        let steps = cycle.array_windows();
        Vec::from_iter(steps.map(|[from, to]| format!("{from} uses {}", uses[from][to]))).join(", ")
    };
    let cycles = uses.keys().filter_map(|file| shortest_cycle(&uses, file));
    cycles.map(describe).collect()
}

#[test]
fn no_files_use_each_other() {
    let files = [list_files("src", "rs"), list_files("core/src", "rs")].concat();
    let texts = Vec::from_iter(files.iter().map(|file| read_repo_file(file)));
    let names = files.iter().map(String::as_str);

    let found = cycles(&Vec::from_iter(names.zip(texts.iter().map(String::as_str))));

    assert!(
        found.is_empty(),
        "move what these files share to one of them, or to a new file:\n{}",
        found.join("\n")
    );
}

/// Returns the cycles of a crate in which `b` uses `a`, given more text for `a` and their parent.
fn cycles_with(parent: &str, a: &str) -> Vec<String> {
    cycles(&[
        ("src/lib.rs", "mod p; pub use p::b::B as Public;"),
        ("src/p.rs", &format!("mod a; mod b; mod c; mod d; {parent}")),
        ("src/p/a.rs", &format!("pub struct A; {a}")),
        (
            "src/p/b.rs",
            "use super::a::A; pub mod leaf; pub use leaf::Leaf; pub struct B; pub fn b() {}",
        ),
        ("src/p/b/leaf.rs", "use super::B; pub struct Leaf;"),
        ("src/p/c.rs", "pub use super::b::B;"),
        ("src/p/d.rs", "pub fn d() {}"),
    ])
}

#[test]
fn cycle_is_found_in_any_syntax() {
    for (parent, a, path) in [
        ("", "use super::b::B;", "super::b::B"),
        ("", "use crate::{p::{b::{self as x}}};", "crate::p::b"),
        ("", "use super::b::*;", "super::b::*"),
        ("", "fn f() { super::b::B::new() }", "super::b::B::new"),
        ("", "m! { x => crate::p::b::b::<u8>() }", "crate::p::b::b"),
        (
            "",
            "mod m { use super::super::b::B; }",
            "super::super::b::B",
        ),
        ("", "use crate::p as q; type T = q::b::B;", "q::b::B"),
        ("", "use crate::Public;", "crate::Public"),
        ("", "use super::c::B;", "super::c::B"),
        ("", "use super::b::Leaf;", "super::b::Leaf"),
        ("use self::b::B as X;", "use super::X;", "super::X"),
        ("use b::b;", "use super::b;", "super::b"),
        ("pub use b::*;", "use super::B;", "super::B"),
        ("use b::B;", "use super::*; fn f(_: B) {}", "B"),
        (
            "use b::B; impl P { type B = u8; }",
            "use super::B;",
            "super::B",
        ),
        (
            "",
            "#[cfg(test)] mod tests; use super::b::B;",
            "super::b::B",
        ),
        ("", "#[cfg(test)] fn f() {} use super::b::B;", "super::b::B"),
        ("", "#[cfg(not(test))] use super::b::B;", "super::b::B"),
    ] {
        let expected = format!("src/p/a.rs uses {path}, src/p/b.rs uses super::a::A");
        assert_eq!(cycles_with(parent, a), [expected], "{parent} {a}");
    }
}

#[test]
fn ancestors_tests_and_other_items_are_no_cycle() {
    for (parent, a) in [
        ("use self::{a::A, b::B}; pub struct P;", "use super::P;"),
        ("pub use b::*; pub struct P;", "use super::P;"),
        ("", "use super::{b::leaf::Leaf, d::d};"),
        ("", "use memchr::memchr; use other::b::B;"),
        ("", "// super::b::B\nconst S: &str = \"super::b::B\";"),
        ("", "#[cfg(test)] use super::b::B;"),
        ("", "#[cfg(test)] mod tests { use crate::p::b::B; }"),
    ] {
        assert_eq!(cycles_with(parent, a), [""; 0], "{parent} {a}");
    }
}

#[test]
fn long_cycle_is_found_once_unless_one_of_its_files_is_for_tests() {
    let with_root = |root| {
        cycles(&[
            ("core/src/lib.rs", root),
            ("core/src/a.rs", "use crate::b::inner::B; struct A;"),
            ("core/src/b.rs", "mod inner;"),
            ("core/src/b/inner.rs", "use crate::c::C; struct B;"),
            ("core/src/c.rs", "use crate::a::A; struct C;"),
        ])
    };

    let expected = "core/src/a.rs uses crate::b::inner::B, core/src/b/inner.rs uses crate::c::C, \
                    core/src/c.rs uses crate::a::A";
    assert_eq!(with_root("mod a; mod b; mod c;"), [expected]);
    assert_eq!(with_root("mod a; #[cfg(test)] mod b; mod c;"), [""; 0]);
}
