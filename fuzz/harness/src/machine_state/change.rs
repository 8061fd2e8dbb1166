//! Changes to a state in CBOR, whose parts are states of their own.

use arbitrary::{Result, Unstructured};
use ciborium::Value;

/// Returns `state` with up to three values mutated.
pub(super) fn changed(u: &mut Unstructured<'_>, state: &[u8]) -> Result<Vec<u8>> {
    let mut value = decoded(state).expect("a state is CBOR");
    for _ in 0..u.int_in_range(1..=3)? {
        change(u, &mut value)?;
    }
    Ok(encoded(&value))
}

/// Descends into a random child, so that small and large siblings are mutated equally often.
fn change(u: &mut Unstructured<'_>, value: &mut Value) -> Result<()> {
    match value {
        Value::Array(items) if !items.is_empty() => {
            let chosen = u.choose_index(items.len())?;
            match u.int_in_range(0..=40)? {
                0 => drop(items.remove(chosen)),
                1 => items.insert(chosen, items[chosen].clone()),
                _ => change(u, &mut items[chosen])?,
            }
        }
        Value::Map(fields) if !fields.is_empty() => {
            let chosen = u.choose_index(fields.len())?;
            change(u, &mut fields[chosen].1)?;
        }
        Value::Bytes(bytes) => match decoded(bytes) {
            Some(mut inner) => {
                change(u, &mut inner)?;
                *bytes = encoded(&inner);
            }
            None if bytes.is_empty() || u.ratio(1, 4)? => bytes.push(u.arbitrary()?),
            None => {
                let chosen = u.choose_index(bytes.len())?;
                bytes[chosen] = u.arbitrary()?;
            }
        },
        // Changing a variant or device name would only make the state unparsable.
        Value::Text(_) => {}
        Value::Bool(set) => *set = !*set,
        Value::Null => *value = number(u, 0)?,
        _ => {
            let before = value.as_integer().map_or(0, i128::from);
            *value = if u.ratio(1, 16)? {
                Value::Null
            } else {
                number(u, before)?
            };
        }
    }
    Ok(())
}

/// Picks a value near `before`, an integer type's limit, a power of two, or a random value.
fn number(u: &mut Unstructured<'_>, before: i128) -> Result<Value> {
    let number = match u.int_in_range(0..=5)? {
        0 => before.saturating_add(i128::from(u.int_in_range(-2..=2)?)),
        1 => i128::from(*u.choose(&[0, 0xff, 0xffff, 0xffff_ffff, u64::MAX, u64::MAX >> 1])?),
        2 => 1 << u.int_in_range(0..=63)?,
        3 => i128::from(u.arbitrary::<u8>()?),
        4 => i128::from(u.arbitrary::<i64>()?),
        _ => before ^ 1 << u.int_in_range(0..=63)?,
    };
    let fits = ciborium::value::Integer::try_from(number);
    Ok(Value::Integer(fits.unwrap_or_else(|_| 0.into())))
}

/// The state in `bytes`, if that is what they are.
fn decoded(bytes: &[u8]) -> Option<Value> {
    let value: Value = ciborium::from_reader(bytes).ok()?;
    let is_state = value.is_map() || value.is_array();
    (is_state && encoded(&value) == bytes).then_some(value)
}

fn encoded(value: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    ciborium::into_writer(value, &mut bytes).expect("to memory");
    bytes
}
