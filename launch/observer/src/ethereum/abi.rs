//! The encoding of a contract's arguments, answers and errors (ABI).

use coordinatorless::evm::{Address, Word, keccak, number};
use serde_json::Value;

/// An argument of a contract's function.
pub enum Argument {
    /// Values of fixed length.
    Fixed(Vec<Word>),
    /// A list or a text: its length, and its items.
    Variable(Vec<Word>),
}

/// Encodes an argument that is a sequence of bytes.
pub fn bytes(bytes: &[u8]) -> Argument {
    let words = bytes.chunks(32).map(|chunk| {
        let mut word = [0; 32];
        word[..chunk.len()].copy_from_slice(chunk);
        word
    });
    Argument::Variable([number(bytes.len() as u128)].into_iter().chain(words).collect())
}

/// Encodes an argument that is a list of items, each of `N` values.
pub fn list<const N: usize>(items: impl ExactSizeIterator<Item = [Word; N]>) -> Argument {
    let length = number(items.len() as u128);
    Argument::Variable([length].into_iter().chain(items.flatten()).collect())
}

/// Encodes the call of a function, which is named with the types of its arguments: `transfer(address,uint256)`.
pub fn call(function: &str, arguments: &[Argument]) -> Vec<u8> {
    let fixed = |argument: &Argument| match argument {
        Argument::Fixed(words) => words.len(),
        Argument::Variable(_) => 1,
    };
    // The values of variable arguments come after all fixed ones. In its own place, a variable argument has only the
    // position of its values, in bytes.
    let mut end: usize = arguments.iter().map(fixed).sum();
    let (mut head, mut tail): (Vec<Word>, Vec<Word>) = (Vec::new(), Vec::new());
    for argument in arguments {
        match argument {
            Argument::Fixed(words) => head.extend(words),
            Argument::Variable(words) => {
                head.push(number(32 * end as u128));
                end += words.len();
                tail.extend(words);
            }
        }
    }
    head.extend(tail);
    [&keccak(function.as_bytes())[..4], head.as_flattened()].concat()
}

/// Writes bytes as hexadecimal digits behind `0x`.
pub fn hex(bytes: &[u8]) -> String {
    let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("0x{digits}")
}

pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digits = text.strip_prefix("0x")?;
    let pairs = digits.as_bytes().chunks(2);
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    digits.len().is_multiple_of(2).then(|| pairs.map(byte).collect())?
}

/// Reads a number in a node's JSON.
pub(super) fn to_number(value: &Value) -> Option<u128> {
    u128::from_str_radix(value.as_str()?.strip_prefix("0x")?, 16).ok()
}

/// Reads an address.
pub fn address_of(word: &Word) -> Address {
    Address(*word.last_chunk().unwrap_or(&[0; 20]))
}

/// Reads a text that is the only value of an answer or a log: its position, its length, and its bytes.
pub(super) fn text_of(data: &[u8]) -> Option<String> {
    let length = usize::try_from(number_of(data.get(32..64)?.try_into().ok()?)?).ok()?;
    String::from_utf8(data.get(64..64_usize.checked_add(length)?)?.to_vec()).ok()
}

/// Returns the name and the values of a contract's error, or an empty text if the error is not in the list below.
pub(super) fn reason(data: &[u8]) -> String {
    let names = [
        "NotNewer(uint64,uint64)",
        "OtherVoters(bytes32,bytes32)",
        "TooLittleWeight(uint256,uint256)",
        "NotCovered(uint256,uint256)",
        "WrongRoot(bytes32,bytes32)",
        "AlreadySettled(uint256,uint256)",
        "MoreThanStated(uint256,uint256)",
        "TooEarly(uint256,uint256)",
        "PartOpen(uint64)",
        "NoPart()",
        "Covered()",
        "NothingDue()",
        "HeldBack(uint256)",
        "AlreadySlashed()",
        "WrongSigner(address,address)",
        "ERC20InsufficientBalance(address,uint256,uint256)",
        "ERC20InsufficientAllowance(address,uint256,uint256)",
        "ERC20InvalidReceiver(address)",
    ];
    let Some((selector, rest)) = data.split_first_chunk::<4>() else {
        return String::new();
    };
    let name = names.iter().find(|name| keccak(name.as_bytes())[..4] == selector[..]);
    let (values, _) = rest.as_chunks::<32>();
    let values: Vec<String> = values.iter().map(short).collect();
    name.map_or_else(String::new, |name| format!(" ({name}: {})", values.join(", ")))
}

/// Reads a number. `None` if it has more than 128 bits.
pub fn number_of(word: &Word) -> Option<u128> {
    let (high, low) = word.split_first_chunk::<16>()?;
    (*high == [0; 16]).then(|| low.iter().fold(0, |sum, byte| sum << 8 | u128::from(*byte)))
}

/// Writes a value as a decimal number if it has at most 128 bits. Larger ones are hashes or addresses, and are written
/// in hexadecimal.
fn short(word: &Word) -> String {
    number_of(word).map_or_else(|| hex(word), |number| number.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_has_its_variable_arguments_behind_the_fixed_ones() {
        let data = call(
            "f(uint256,bytes,uint256[])",
            &[
                Argument::Fixed(vec![number(7)]),
                bytes(b"ab"),
                list([[number(8)], [number(9)]].into_iter()),
            ],
        );
        let mut text = [0; 32];
        text[..2].copy_from_slice(b"ab");
        let words = [
            number(7),
            number(96),
            number(160),
            number(2),
            text,
            number(2),
            number(8),
            number(9),
        ];
        assert_eq!(data[4..], *words.as_flattened());
        assert_eq!(call("transfer(address,uint256)", &[])[..], [0xa9, 0x05, 0x9c, 0xbb]);
    }
}
