//! Implements `send-key` by translating QEMU's key names to PS/2 scan codes.

use std::collections::VecDeque;

use machine::Board;
use parking_lot::Mutex;
use pc_devices::I8042;

/// Scan codes that monitors have queued. Keys are rejected until the VM first accepts input.
#[derive(Debug, Default)]
pub struct Keys(Mutex<Option<VecDeque<Vec<u8>>>>);

impl Keys {
    /// Presses the keys in order, and releases them in reverse.
    pub(crate) fn press(&self, names: &[&str]) -> Result<(), String> {
        let codes = names.iter().map(|name| {
            let code = scan_code(name);
            code.ok_or_else(|| format!("there is no key {name:?}"))
        });
        let codes = codes.collect::<Result<Vec<_>, _>>()?;
        if codes.len() > COMBINATION_MAX {
            return Err(format!("too many keys in one combination: {}", codes.len()));
        }
        let mut queue = self.0.lock();
        let queue = queue.as_mut().ok_or(INPUT_DISABLED)?;
        if queue.len() > QUEUE_MAX {
            return Err("the guest does not read its keyboard".to_owned());
        }
        queue.extend(codes.iter().map(|code| scancode_bytes(*code, true)));
        queue.extend(codes.iter().rev().map(|code| scancode_bytes(*code, false)));
        Ok(())
    }

    /// Moves queued keys into the keyboard controller until it is full. Pass `can_type = false`
    /// during record and replay, whose log has no key events.
    pub fn inject(&self, board: &mut Board, can_type: bool) {
        if !can_type {
            return;
        }
        let mut queue = self.0.lock();
        let queue = queue.get_or_insert_default();
        if queue.is_empty() {
            return;
        }
        board.with_device(|keyboard: &mut I8042| {
            while let Some(next) = queue.front() {
                if !keyboard.key(next) {
                    break;
                }
                queue.pop_front();
            }
        });
    }
}

/// Looks up a key in scan code set 2. Extended codes have 0xe0 in the high byte.
fn scan_code(name: &str) -> Option<u16> {
    let name = name.to_ascii_lowercase();
    let mut all = CODES.split_ascii_whitespace();
    let found = all.find_map(|pair| pair.strip_suffix(&format!(":{name}")));
    u16::from_str_radix(found?, 16).ok()
}

fn scancode_bytes(code: u16, is_pressed: bool) -> Vec<u8> {
    let [first, last] = code.to_be_bytes();
    let mut bytes = Vec::new();
    if first != 0 {
        bytes.push(first);
    }
    if !is_pressed {
        bytes.push(0xf0);
    }
    bytes.push(last);
    bytes
}

const INPUT_DISABLED: &str =
    "keyboard input is unavailable: the VM has not started, or is being recorded";
/// The maximum number of keys in one combination.
const COMBINATION_MAX: usize = 16;
/// The maximum number of queued key events.
const QUEUE_MAX: usize = 4096;
const CODES: &str = "\
    1c:a 32:b 21:c 23:d 24:e 2b:f 34:g 33:h 43:i 3b:j 42:k 4b:l 3a:m 31:n 44:o 4d:p 15:q 2d:r 1b:s 2c:t 3c:u 2a:v 1d:w 22:x 35:y 1a:z \
    45:0 16:1 1e:2 26:3 25:4 2e:5 36:6 3d:7 3e:8 46:9 4e:minus 55:equal 54:bracket_left 5b:bracket_right 4c:semicolon 52:apostrophe \
    0e:grave_accent 5d:backslash 61:less 41:comma 49:dot 4a:slash 29:spc 5a:ret 0d:tab 66:backspace 76:esc \
    12:shift 59:shift_r 14:ctrl e014:ctrl_r 11:alt e011:alt_r e01f:meta_l e027:meta_r e02f:menu 58:caps_lock 77:num_lock 7e:scroll_lock \
    05:f1 06:f2 04:f3 0c:f4 03:f5 0b:f6 83:f7 0a:f8 01:f9 09:f10 78:f11 07:f12 \
    e070:insert e071:delete e06c:home e069:end e07d:pgup e07a:pgdn e075:up e072:down e06b:left e074:right \
    70:kp_0 69:kp_1 72:kp_2 7a:kp_3 6b:kp_4 73:kp_5 74:kp_6 6c:kp_7 75:kp_8 7d:kp_9 71:kp_decimal 79:kp_add 7b:kp_subtract 7c:kp_multiply \
    e04a:kp_divide e05a:kp_enter";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_make_and_break_codes() {
        let code = |name| {
            scan_code(name).map(|code| (scancode_bytes(code, true), scancode_bytes(code, false)))
        };
        assert_eq!(code("a"), Some((vec![0x1c], vec![0xf0, 0x1c])));
        assert_eq!(code("F1"), Some((vec![0x05], vec![0xf0, 0x05])));
        let delete = (vec![0xe0, 0x71], vec![0xe0, 0xf0, 0x71]);
        assert_eq!(code("delete"), Some(delete));
        assert_eq!((code(""), code("no"), code("1c:a")), (None, None, None));
        let keys = Keys::default();
        assert!(keys.press(&["any"]).unwrap_err().contains("\"any\""));
        assert_eq!(keys.press(&["a"]), Err(INPUT_DISABLED.to_owned()));
    }
}
