//! Histories of registers with versions, as Jepsen's test of etcd writes them.

use std::collections::BTreeMap;

use crate::edn::{Edn, Value};
use crate::events::{Reader, parse_history, required_field};
use crate::read_error::ReadError;
use crate::text_history::{Registers, canonical_text_or_nil, histories_by_key};
use crate::{History, RegisterInput, RegisterOutput, Versioned};

/// A history of a register with versions, with values as they were written.
pub type VersionedHistory = History<RegisterInput<String>, Versioned<String>>;

/// Reads events of one register whose `:value` is `[version value]`, such as `{:process 0, :type
/// :ok, :f :cas, :value [2 [3 4]]}`. A version of `nil` means that the client did not learn the
/// version.
///
/// The other rules are those of [`nullable_register_history`](crate::nullable_register_history).
///
/// # Errors
///
/// As [`key_value_history`](crate::key_value_history).
pub fn versioned_register_history(text: &str) -> Result<VersionedHistory, ReadError> {
    parse_history(text, Versions(Registers::nullable(canonical_text_or_nil)))
}

/// Like [`versioned_register_history`], for several registers with `:value [key [version value]]`.
///
/// # Errors
///
/// As [`key_value_history`](crate::key_value_history).
pub fn versioned_registers(text: &str) -> Result<BTreeMap<String, VersionedHistory>, ReadError> {
    histories_by_key(text, Versions(Registers::nullable(canonical_text_or_nil)))
}

/// Strips the version from each event, and parses the rest with `R`.
struct Versions<R>(R);

impl<V, R: Reader<Output = RegisterOutput<V>>> Reader for Versions<R> {
    type Input = R::Input;
    type Output = Versioned<V>;

    fn input(&mut self, event: &Edn<'_>) -> Result<Self::Input, ReadError> {
        self.0.input(&split_version(event)?.1)
    }

    fn output(
        &mut self,
        request: &Self::Input,
        event: &Edn<'_>,
    ) -> Result<Option<Self::Output>, ReadError> {
        let (version, event) = split_version(event)?;
        let answer = self.0.output(request, &event)?;
        Ok(answer.map(|answer| Versioned { version, answer }))
    }
}

/// The version, and the event without it.
fn split_version<'t>(event: &Edn<'t>) -> Result<(Option<u64>, Edn<'t>), ReadError> {
    let value = required_field(event, "value")?;
    let Value::Vector(items) = &value.value else {
        return Err(value.expected("a version and a value in brackets"));
    };
    let [version, value] = &items[..] else {
        return Err(value.expected("a version and a value in brackets"));
    };
    let number = match version.value {
        Value::Nil => None,
        Value::Integer(number) => match u64::try_from(number) {
            Ok(number) => Some(number),
            Err(_) => return Err(version.expected("a version that is not negative")),
        },
        _ => return Err(version.expected("a version, a number or nil")),
    };
    Ok((number, event.clone().with_field("value", value.clone())))
}

#[cfg(test)]
mod tests {
    use crate::{Budget, NIL, Outcome, VersionedRegister, check, versioned_registers};

    fn is_linearizable(answers: [&str; 3]) -> bool {
        let ask = |process: u8, f: &str, request: &str, told: &str| {
            format!(
                "{{:process {process}, :type :invoke, :f :{f}, :value [0 [nil {request}]]}} {{:process {process}, :type :ok, :f :{f}, :value [0 {told}]}}\n"
            )
        };
        let text = [
            ask(0, "write", "3", answers[0]),
            ask(1, "read", "nil", answers[1]),
            ask(0, "cas", "[3 4]", answers[2]),
        ];
        let histories = versioned_registers(&text.concat()).unwrap();
        let initial = Some(NIL.to_owned());
        let register = VersionedRegister { initial };
        let outcome = check(&register, &histories["0"], Budget::default());
        matches!(outcome, Outcome::Linearizable(_))
    }

    #[test]
    fn register_version_must_match_the_number_of_writes() {
        assert!(is_linearizable(["[1 3]", "[1 3]", "[2 [3 4]]"]));
        assert!(is_linearizable(["[nil 3]", "[nil 3]", "[2 [3 4]]"]));
        // The value matches, but the version implies another write.
        assert!(!is_linearizable(["[1 3]", "[2 3]", "[3 [3 4]]"]));
        assert!(!is_linearizable(["[1 3]", "[1 4]", "[2 [3 4]]"]));
        assert!(!is_linearizable(["[1 3]", "[1 3]", "[3 [3 4]]"]));
    }
}
