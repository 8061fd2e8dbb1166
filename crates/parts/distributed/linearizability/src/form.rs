//! Detects a history's data model. The same text can describe one register of pairs or several
//! registers, and a wrong guess gives a wrong verdict.

use crate::edn::{Edn, Value};
use crate::events::{events, required_field};
use crate::read_error::ReadError;

/// A history's data model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Form {
    /// One register: [`nullable_register_history`](crate::nullable_register_history).
    Register,
    /// One register per key, with `:value [key value]`:
    /// [`nullable_registers`](crate::nullable_registers).
    Registers,
    /// One register with `:value [version value]`:
    /// [`versioned_register_history`](crate::versioned_register_history).
    VersionedRegister,
    /// One register per key, with `:value [key [version value]]`:
    /// [`versioned_registers`](crate::versioned_registers).
    VersionedRegisters,
    /// A string key-value store: [`key_value_history`](crate::key_value_history).
    KeyValue,
}

/// Detects a history's data model.
///
/// A read invocation decides: its value is `nil` for one register, `[key nil]` for several, and
/// `[nil nil]` for a versioned one. Without reads, a written value that is not a pair means one
/// register.
///
/// # Errors
///
/// If an event is malformed or contradicts earlier ones, or if the model is ambiguous.
pub fn form(text: &str) -> Result<Form, ReadError> {
    let events = events(text)?;
    let (mut by_reads, mut by_writes, mut pair) = (None, None, None);
    for event in &events {
        let edn = &event.edn;
        let asks = required_field(edn, "type")?.name() == Some("invoke");
        let value = edn.field("value").filter(|_| asks);
        match (edn.field("f").and_then(Edn::name), value) {
            (Some("get" | "put" | "append"), _) => return Ok(Form::KeyValue),
            (Some("read"), value) if asks => {
                let found = value.map_or(Form::Register, form_of_read);
                if by_reads.is_some_and(|before| before != found) {
                    return Err(edn.expected("reads that all name a key, or none"));
                }
                by_reads = Some(found);
            }
            (Some("write"), Some(value)) => match form_of_write(value) {
                Some(found) => by_writes = Some(found),
                None => pair = Some(value),
            },
            (Some("cas"), Some(value)) => match form_of_cas(value) {
                Some(found) => by_writes = by_writes.or(Some(found)),
                None => pair = Some(value),
            },
            _ => {}
        }
    }
    match (by_reads.or(by_writes), pair) {
        (Some(form), _) => Ok(form),
        (None, None) => Ok(Form::Register),
        (None, Some(pair)) => Err(pair.expected(UNCLEAR)),
    }
}

const UNCLEAR: &str = "a read, or a non-pair value, to distinguish one register of pairs (`register`) from \
                       several with [key value] (`registers`); say which";

fn as_two_element_vector<'e, 't>(value: &'e Edn<'t>) -> Option<(&'e Edn<'t>, &'e Edn<'t>)> {
    match &value.value {
        Value::Vector(items) => match &items[..] {
            [first, second] => Some((first, second)),
            _ => None,
        },
        _ => None,
    }
}

fn is_nil(value: &Edn<'_>) -> bool {
    value.value == Value::Nil
}

fn form_of_read(value: &Edn<'_>) -> Form {
    match as_two_element_vector(value) {
        None => Form::Register,
        Some((first, second)) if is_nil(first) && is_nil(second) => Form::VersionedRegister,
        Some((_, second)) => match as_two_element_vector(second) {
            Some((version, _)) if is_nil(version) => Form::VersionedRegisters,
            _ => Form::Registers,
        },
    }
}

/// Infers the data model from the value of a write invocation. In a versioned history, the version
/// in an invocation is always `nil`.
fn form_of_write(value: &Edn<'_>) -> Option<Form> {
    let Some((first, second)) = as_two_element_vector(value) else {
        return Some(Form::Register);
    };
    if is_nil(first) {
        return Some(Form::VersionedRegister);
    }
    let (version, _) = as_two_element_vector(second)?;
    is_nil(version).then_some(Form::VersionedRegisters)
}

fn form_of_cas(value: &Edn<'_>) -> Option<Form> {
    let (first, second) = as_two_element_vector(value)?;
    let is_plain =
        as_two_element_vector(first).is_none() && as_two_element_vector(second).is_none();
    is_plain.then_some(Form::Register)
}
