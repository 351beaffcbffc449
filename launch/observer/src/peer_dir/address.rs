//! Checks a payout address before it enters the ledger, where everybody can read it for ever.

use coordinatorless::config::is_payout_address;
use coordinatorless::evm::Address;

/// So many hexadecimal digits in a row are an address or a key. An IBAN has at most 32 digits after its country and checksum.
const HEX_DIGITS: usize = 36;
/// The words of the shortest phrase that restores a wallet.
const PHRASE_WORDS: usize = 12;

/// Takes an address of Ethereum, or a text for a community that pays by hand.
///
/// # Errors
/// The text looks like a secret, or like an address that no contract would pay.
pub fn payout_address(text: &str) -> Result<String, String> {
    if text.starts_with("0x") && text.len() <= 2 + 40 + 2 {
        // Notices typing errors: the capital letters of an address are its checksum.
        text.parse::<Address>().map_err(|error| error.to_string())?;
        return Ok(text.to_owned());
    }
    let longest = text.split(|c: char| !c.is_ascii_hexdigit()).map(str::len).max();
    let (digits, trimmed) = (longest.unwrap_or(0), text.trim());
    let is_phrase = text.split_whitespace().count() >= PHRASE_WORDS;
    // Bitcoin's wallets export their keys in this form.
    let is_wif = (51..=52).contains(&trimmed.len())
        && trimmed.starts_with(['5', 'K', 'L'])
        && trimmed.chars().all(|c| c.is_ascii_alphanumeric());
    let refusal = if digits > 48 || is_phrase || is_wif || trimmed.starts_with("hf_") {
        "this looks like a secret, and the ledger would show it to everybody. Give your account's address: 0x and 40 digits"
    } else if digits >= HEX_DIGITS || trimmed.to_lowercase().starts_with("0x") || trimmed.ends_with(".eth") {
        "contracts would not pay this account. Give only its address: 0x and 40 digits"
    } else if !is_payout_address(text) {
        "expected at most 64 printable ASCII characters"
    } else {
        return Ok(text.to_owned());
    };
    Err(refusal.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGITS: &str = "70997970C51812dc3A010C7d01b50e0d17dc79C8";

    #[test]
    fn addresses_and_notes_for_paying_by_hand_are_taken() {
        let iban = "GB33 BUKB 2020 1555 5555 55";
        let bitcoin = "bc1qar0srrr7xfkvy5l643lydnw9re59gtzzwf5mdq";
        for text in [
            &format!("0x{DIGITS}"),
            "none",
            "ada@example.org",
            iban,
            "DE75512108001245126199",
            bitcoin,
        ] {
            assert_eq!(payout_address(text).as_deref(), Ok(text));
        }
    }

    #[test]
    fn an_address_in_a_form_that_contracts_do_not_pay_is_refused() {
        let wrong = ["", "0X", "Ox", " 0x", "eth:0x", "x"].map(|prefix| format!("{prefix}{DIGITS}"));
        let others = [
            format!("0x{DIGITS} "),
            format!("0x{DIGITS} (mine)"),
            DIGITS[1..].to_owned(),
            "ada.eth".to_owned(),
        ];
        for text in wrong.iter().chain(&others) {
            assert!(payout_address(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_secret_is_refused() {
        let key = "ac0974be".repeat(8);
        let wif = format!("K{}", "x7".repeat(25));
        for text in [
            &key,
            &format!("0x{key}"),
            &format!(" {key}"),
            &"act ".repeat(12),
            &wif,
            "hf_abcdef",
        ] {
            assert!(payout_address(text).unwrap_err().contains("secret"), "{text}");
        }
    }
}
