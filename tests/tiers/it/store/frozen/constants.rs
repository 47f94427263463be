//! Pins the values of the constants that are marked as frozen. Sample requests cannot do that,
//! because none of them notices a name that is added to a list.

use syn::{BinOp, Expr, Item, ItemConst, Lit, RangeLimits};

use super::CONSEQUENCE;
use crate::support::repo::{list_files, read_repo_file};

/// Each line is `NAME: VALUE`. Only the values are compared, so a constant can be renamed or moved.
const PINNED_VALUES: &str = "tests/fixtures/formats/v1/frozen-values.txt";

const MARK: &str = "Frozen:";

#[test]
fn marked_values_are_unchanged() {
    let pinned = read_repo_file(PINNED_VALUES);
    let mut unmatched: Vec<&str> = pinned.lines().collect();

    let mut changes = Vec::new();
    for file in [list_files("core/src", "rs"), list_files("src", "rs")].concat() {
        let source = read_repo_file(&file);
        let marks = source.matches(MARK).count();
        if marks == 0 {
            continue;
        }

        let lines = Constants::parse(&source).marked();
        assert_eq!(
            lines.len(),
            marks,
            "{file}: only a module's constants can be marked"
        );
        for line in lines {
            if let Some(index) = unmatched
                .iter()
                .position(|old| value_in(old) == value_in(&line))
            {
                unmatched.remove(index);
            } else {
                changes.push(format!("+ {line}\n"));
            }
        }
    }
    changes.extend(unmatched.iter().map(|line| format!("- {line}\n")));

    assert!(
        changes.is_empty(),
        "the source differs from {PINNED_VALUES}:\n{}{CONSEQUENCE}",
        changes.concat()
    );
}

fn value_in(line: &str) -> &str {
    line.split_once(": ").unwrap().1
}

/// The constants of one source file.
struct Constants(Vec<ItemConst>);

impl Constants {
    fn parse(source: &str) -> Self {
        let mut constants = Vec::new();
        for item in syn::parse_file(source).unwrap().items {
            if let Item::Const(constant) = item {
                constants.push(constant);
            }
        }
        Self(constants)
    }

    /// Returns a line `NAME: VALUE` for each constant with the mark in its documentation.
    fn marked(&self) -> Vec<String> {
        let is_marked = |constant: &&ItemConst| {
            let attributes = constant.attrs.iter();
            attributes
                .filter_map(|attribute| attribute.meta.require_name_value().ok())
                .any(|documentation| self.value(&documentation.value).contains(MARK))
        };

        self.0
            .iter()
            .filter(is_marked)
            .map(|constant| format!("{}: {}", constant.ident, self.value(&constant.expr)))
            .collect()
    }

    /// Returns the value of `expression`, in a form that does not depend on how it is written.
    #[allow(
        clippy::wildcard_enum_match_arm,
        reason = "other syntax fails the test"
    )]
    fn value(&self, expression: &Expr) -> String {
        let number = |operand| self.value(operand).parse::<u64>().unwrap();

        match expression {
            Expr::Lit(literal) => match &literal.lit {
                Lit::Str(text) => format!("{:?}", text.value()),
                Lit::ByteStr(bytes) => format!("\"{}\"", bytes.value().escape_ascii()),
                Lit::Char(character) => format!("{:?}", character.value()),
                Lit::Byte(byte) => byte.value().to_string(),
                Lit::Int(integer) => integer.base10_digits().to_owned(),
                Lit::Bool(flag) => flag.value.to_string(),
                _ => panic!("a frozen constant has an unsupported literal"),
            },
            Expr::Binary(binary) => {
                let (left, right) = (number(&binary.left), number(&binary.right));
                match binary.op {
                    BinOp::Add(_) => (left + right).to_string(),
                    BinOp::Mul(_) => (left * right).to_string(),
                    BinOp::Shl(_) => (left << right).to_string(),
                    _ => panic!("a frozen constant has an unsupported operator"),
                }
            }
            Expr::Range(range) if matches!(range.limits, RangeLimits::Closed(_)) => self.list(
                range
                    .start
                    .as_deref()
                    .into_iter()
                    .chain(range.end.as_deref()),
            ),
            Expr::Path(path) => {
                let name = &path.path.segments.last().unwrap().ident;
                match self.0.iter().find(|constant| constant.ident == *name) {
                    Some(constant) => self.value(&constant.expr),
                    None => name.to_string(),
                }
            }
            Expr::Reference(reference) => self.value(&reference.expr),
            Expr::Paren(parenthesized) => self.value(&parenthesized.expr),
            Expr::Array(array) => self.list(&array.elems),
            Expr::Tuple(tuple) => self.list(&tuple.elems),
            Expr::Struct(value) => self.list(value.fields.iter().map(|field| &field.expr)),
            Expr::Call(call) => self.list(&call.args),
            Expr::MethodCall(call) => {
                let receiver = self.value(&call.receiver);
                format!("{receiver}.{}{}", call.method, self.list(&call.args))
            }
            _ => panic!("a frozen constant has an unsupported expression"),
        }
    }

    fn list<'a>(&self, elements: impl IntoIterator<Item = &'a Expr>) -> String {
        let values: Vec<_> = elements
            .into_iter()
            .map(|element| self.value(element))
            .collect();
        format!("({})", values.join(" "))
    }
}

#[test]
fn only_a_change_of_value_is_noticed() {
    let value = |source| {
        let lines = Constants::parse(&format!("/// {MARK}\n{source}")).marked();
        value_in(&lines.concat()).to_owned()
    };
    let original = value(r#"const A: T = T { names: &["a", "b"], limit: 1 << 20 };"#);

    for harmless in [
        r#"pub const B: U = U { words: ["a", r"b",], max: 1_048_576 };"#,
        r#"const A: T = T { names: &["a", "b"], limit: KIB * KIB }; const KIB: u32 = 0x400;"#,
    ] {
        assert_eq!(value(harmless), original);
    }
    for harmful in [
        r#"const A: T = T { names: &["b", "a"], limit: 1 << 20 };"#,
        r#"const A: T = T { names: &["a", "b", "c"], limit: 1 << 20 };"#,
        r#"const A: T = T { names: &["a", "b"], limit: 1 << 21 };"#,
    ] {
        assert_ne!(value(harmful), original);
    }
}
