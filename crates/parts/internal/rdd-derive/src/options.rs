//! The options in `#[row(..)]`.

use std::collections::BTreeSet;

use quote::ToTokens;
use syn::ext::IdentExt;
use syn::{Attribute, Error, ExprPath, Ident, LitStr, Result, Token, parse_quote};

/// What an attribute is on.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Place {
    Type,
    Variant,
    NamedField,
    UnnamedField,
}

impl Place {
    fn options(self) -> &'static [&'static str] {
        match self {
            Self::Type => &["rename_all"],
            Self::Variant => &["rename", "alias", "rename_all"],
            Self::NamedField => &["rename", "alias", "default", "parse"],
            Self::UnnamedField => &["parse"],
        }
    }
}

/// A way to write names of several words.
#[derive(Clone, Copy)]
pub(crate) struct Case {
    name: &'static str,
    separator: &'static str,
    first_word: fn(&str) -> String,
    other_words: fn(&str) -> String,
}

const CASES: [Case; 8] = [
    Case::new("lowercase", "", str::to_lowercase, str::to_lowercase),
    Case::new("UPPERCASE", "", str::to_uppercase, str::to_uppercase),
    Case::new("PascalCase", "", capitalized, capitalized),
    Case::new("camelCase", "", str::to_lowercase, capitalized),
    Case::new("snake_case", "_", str::to_lowercase, str::to_lowercase),
    Case::new(
        "SCREAMING_SNAKE_CASE",
        "_",
        str::to_uppercase,
        str::to_uppercase,
    ),
    Case::new("kebab-case", "-", str::to_lowercase, str::to_lowercase),
    Case::new(
        "SCREAMING-KEBAB-CASE",
        "-",
        str::to_uppercase,
        str::to_uppercase,
    ),
];

impl Case {
    const fn new(
        name: &'static str,
        separator: &'static str,
        first_word: fn(&str) -> String,
        other_words: fn(&str) -> String,
    ) -> Self {
        Self {
            name,
            separator,
            first_word,
            other_words,
        }
    }

    /// As in serde, a word starts after `_` and at each capital, and the two cases that do not
    /// mark words keep a field's `_`.
    fn apply(self, name: &str) -> String {
        if matches!(self.name, "lowercase" | "UPPERCASE") {
            return (self.first_word)(name);
        }
        let mut marked = String::new();
        for letter in name.chars() {
            marked.extend(letter.is_uppercase().then_some('_'));
            marked.push(letter);
        }
        let mut words = marked.split('_').filter(|word| !word.is_empty());
        let first = words.next().map(self.first_word);
        let all = Vec::from_iter(first.into_iter().chain(words.map(self.other_words)));
        all.join(self.separator)
    }
}

fn capitalized(word: &str) -> String {
    let mut letters = word.chars();
    let first = letters.next().into_iter().flat_map(char::to_uppercase);
    first.chain(letters).collect()
}

#[derive(Default)]
pub(crate) struct Options {
    rename: Option<String>,
    aliases: Vec<String>,
    pub(crate) case: Option<Case>,
    pub(crate) default: Option<ExprPath>,
    pub(crate) parser: Option<ExprPath>,
}

impl Options {
    pub(crate) fn parse(attributes: &[Attribute], place: Place) -> Result<Self> {
        let mut options = Self::default();
        for attribute in attributes.iter().filter(|it| it.path().is_ident("row")) {
            attribute.parse_nested_meta(|option| {
                let known = place.options();
                let Some(name) = known.iter().find(|name| option.path.is_ident(name)) else {
                    let known = known.join(", ");
                    return Err(
                        option.error(format!("#[row] has only these options here: {known}"))
                    );
                };
                let text = || option.value()?.parse::<LitStr>();
                // A function may be quoted, as in serde.
                let function = || match option.value()? {
                    value if value.peek(LitStr) => value.parse::<LitStr>()?.parse(),
                    value => value.parse::<ExprPath>(),
                };
                match *name {
                    "rename" => options.rename = Some(text()?.value()),
                    "alias" => options.aliases.push(text()?.value()),
                    "rename_all" => options.case = Some(case_named(&text()?)?),
                    "parse" => options.parser = Some(function()?),
                    _ if option.input.peek(Token![=]) => options.default = Some(function()?),
                    _ => options.default = Some(parse_quote!(::core::default::Default::default)),
                }
                Ok(())
            })?;
        }
        Ok(options)
    }

    /// Returns the name in files, followed by the aliases.
    pub(crate) fn names(&self, identifier: &Ident, case: Option<Case>) -> Vec<String> {
        let own = identifier.unraw().to_string();
        let name = self.rename.clone().or_else(|| Some(case?.apply(&own)));
        let mut names = vec![name.unwrap_or(own)];
        names.extend(self.aliases.iter().cloned());
        names
    }
}

fn case_named(name: &LitStr) -> Result<Case> {
    let found = CASES.into_iter().find(|case| case.name == name.value());
    found.ok_or_else(|| {
        let names = CASES.map(|case| case.name).join(", ");
        Error::new_spanned(name, format!("there is no such case: use one of {names}"))
    })
}

pub(crate) fn check_distinct<'a>(
    names: impl Iterator<Item = &'a Vec<String>>,
    owner: impl ToTokens,
) -> Result<()> {
    let mut seen = BTreeSet::new();
    match names.flatten().find(|name| !seen.insert(*name)) {
        Some(name) => Err(Error::new_spanned(
            owner,
            format!("{name} is used twice: rename one"),
        )),
        None => Ok(()),
    }
}
