//! Reads numbers as exact values. A number is read whole or not at all, so the end of a longer expression is none.

use std::sync::LazyLock;

use num_rational::BigRational;
use regex::{Captures, Regex};

use super::latex::{boxed, plain};
use super::patterns::regex;

/// The most bytes of a number. Arithmetic on more would take long.
const LONGEST: usize = 1000;
const DECIMAL: &str =
    r"(?:(?:[1-9][0-9]{0,2}(?:[, ][0-9]{3})+\b|[0-9]+)(?:\.[0-9]+)?|\B\.[0-9]+)(?:[eE][-+]?[0-9]{1,3}\b)?";
/// The words that multiply the number before them.
const SCALES: &str = r"(?i:hundred|thousand|million|billion|trillion|dozen|bn)\b|[万萬亿億千]";

/// A decimal number or a fraction, with its sign and currency. A minus is no sign after a word or a digit, as in `16-3`.
static NUMBER: LazyLock<Regex> = LazyLock::new(|| {
    let latex = format!(r"\\frac *(?:\{{ *(-?{DECIMAL}) *\}}|([0-9])) *(?:\{{ *(-?{DECIMAL}) *\}}|([0-9]))");
    regex(&format!(
        r"((?:\B[-+])?(?:[$€£¥₹]-?)?)(?:{latex}|({DECIMAL})(?: ?/ ?(-?{DECIMAL}))?)"
    ))
});
/// The end of a text that makes the number behind it a part of something larger.
static JOINS_BEFORE: LazyLock<Regex> = LazyLock::new(|| {
    let attached = r"[0-9A-Za-z_)]|[0-9][.,:' ]|[0-9)}] *[*x]+ *|-[({*]+";
    let functions = r"\\(?:sqrt|frac|times|cdot|div|pm|[lgn]eq?|log|ln|sin|cos|tan)";
    let operators = format!(r"[+/^×÷·√±≤≥≠]|\S *- +|\S-| [<>]|[<>!]=|[_}}]\{{|{functions}|\b(?i:minus|negative|sqrt)");
    regex(&format!(r"(?:{attached}|(?:{operators})[ ({{*$]*)$"))
});
/// The beginning of a text that does the same to the number before it. Degrees and units do not.
static JOINS_AFTER: LazyLock<Regex> = LazyLock::new(|| {
    let symbols = r"[²³¼½¾π√+×]|\\(?:pi|sqrt|frac|times|cdot)|\^\{?[^\\{]|[-/] *\\";
    regex(&format!(r"^(?:[A-Za-z]\b|[)}} ]*(?:{SCALES}|{symbols}))"))
});
static SCALE: LazyLock<Regex> = LazyLock::new(|| regex(SCALES));
/// The name that a box may give its number, as in `x = 3`.
static VARIABLE: LazyLock<Regex> = LazyLock::new(|| regex(r"^\\?[A-Za-z]+(?:_\w)? *="));
/// The unit at the end of a box: degrees, or words.
static UNIT: LazyLock<Regex> = LazyLock::new(|| {
    regex(r"(?:\^\{?\\circ\}?|°|\\(?:text|mbox|mathrm)\{[^{}0-9]*\}(?:\^\{?[23]\}?)?|(?: +[A-Za-z]{2,})+)$")
});
/// The words with which a solution declares its result.
static DECLARES: LazyLock<Regex> = LazyLock::new(|| regex(r"####|\b(?i:answer|result)(?: is:?|:)"));
/// The markup that may stand before and behind a number that is a text's only content.
static FRAME: LazyLock<[Regex; 2]> =
    LazyLock::new(|| [r"^(?:[\s$*]|\\[(\[])*$", r"^(?:[\s$*%.]|\\[)\]])*$"].map(regex));
/// Digits with which a code or a list is written: a leading zero, or a space between two digits.
static CODE: LazyLock<Regex> = LazyLock::new(|| regex(r"^[^0-9.]*0[0-9]|[0-9] [0-9]"));

/// Returns the result of an answer: the number in its last box, or else its last number.
pub(super) fn result_of(answer: &str) -> Option<BigRational> {
    if let Some(inner) = boxed(answer) {
        let inner = VARIABLE.replace(inner, "");
        let unit = UNIT
            .find(&inner)
            .filter(|unit| unit.start() > 0 && !SCALE.is_match(unit.as_str()));
        return only_number(&plain(&inner[..unit.map_or(inner.len(), |unit| unit.start())]));
    }
    let text = plain(answer);
    let last = NUMBER.captures_iter(&text).last()?;
    let [before, after] = around(&text, &last);
    (!JOINS_BEFORE.is_match(before) && !JOINS_AFTER.is_match(after)).then(|| value(&last))?
}

/// Returns the number that a text is, or that it declares as its result: in a box, or at its end after words such as `####`.
pub(super) fn declared_in(expected: &str) -> Option<BigRational> {
    let after_words = || {
        DECLARES
            .find_iter(expected)
            .last()
            .map(|words| &expected[words.end()..])
    };
    let text = plain(boxed(expected).or_else(after_words).unwrap_or(expected));
    only_number(&text).filter(|_| !CODE.is_match(&text))
}

fn only_number(text: &str) -> Option<BigRational> {
    let found = NUMBER.captures(text)?;
    let [before, after] = around(text, &found);
    (FRAME[0].is_match(before) && FRAME[1].is_match(after)).then(|| value(&found))?
}

fn around<'a>(text: &'a str, number: &Captures<'_>) -> [&'a str; 2] {
    let whole = number.get_match();
    [&text[..whole.start()], &text[whole.end()..]]
}

/// Returns the value of a match of [`NUMBER`], unless it divides by zero.
fn value(number: &Captures<'_>) -> Option<BigRational> {
    let mut parts = number.iter().skip(2).flatten().map(|part| decimal(part.as_str()));
    let (above, below) = (parts.next()??, parts.next().unwrap_or_else(|| decimal("1"))?);
    let value = (below != BigRational::default()).then(|| above / below)?;
    Some(if number[1].matches('-').count() == 1 {
        -value
    } else {
        value
    })
}

/// Reads digits with an optional minus, separators, decimal point and exponent.
pub(super) fn decimal(text: &str) -> Option<BigRational> {
    let text = Some(text).filter(|text| text.len() <= LONGEST)?.replace([',', ' '], "");
    let (digits, exponent) = text.split_once(['e', 'E']).unwrap_or((&text, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let exponent = exponent
        .parse::<i16>()
        .ok()
        .filter(|exponent| usize::from(exponent.unsigned_abs()) <= LONGEST)?;
    let [digits, ten] = [&format!("{whole}{fraction}"), "10"].map(|digits| digits.parse::<BigRational>().ok());
    Some(digits? * ten?.pow(i32::from(exponent) - fraction.len() as i32))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(value: Option<BigRational>) -> String {
        value.map_or_else(String::new, |value| value.to_string())
    }

    #[test]
    fn a_number_is_read_in_the_forms_that_models_write() {
        for (value, answers) in [
            (
                "7250",
                &[
                    r"$\boxed{7{,}250}$.",
                    r"7,\!250",
                    r"7\,250",
                    "7 250 boats",
                    "$7,250.00.",
                    "7.25e3",
                    "**7250**",
                ][..],
            ),
            (
                "-20",
                &[
                    "It is -$20.",
                    "$-20",
                    "\u{2212}20",
                    r"\boxed{-\$20}",
                    "16 or -20",
                    r"\boxed{x = -20} in step 3",
                ],
            ),
            (
                "4/5",
                &[
                    "so 4/5.",
                    r"\dfrac{4}{5}",
                    r"\frac45",
                    ".8",
                    "0.80",
                    "8 / 10",
                    r"\boxed{\frac{-4}{-5}}",
                ],
            ),
            ("-1/2", &[r"-\frac{1}{2}", r"\frac{-1}{2}", "1 - 1.5 = -0.5"]),
            (
                "5",
                &[
                    "- 5",
                    "5kg",
                    "5%",
                    r"\boxed{5 \text{ cm}}",
                    r"\boxed{5^\circ}",
                    "<answer>5</answer>",
                    "答案是5。",
                    "$5/hour",
                    "5!",
                ],
            ),
            ("9007199254740993", &["9,007,199,254,740,993"]),
        ] {
            for answer in answers {
                assert_eq!(shown(result_of(answer)), value, "{answer}");
            }
        }
    }

    #[test]
    fn a_part_of_an_expression_is_no_number() {
        let answers = [
            "16-3",
            "16 - 3",
            "16 -3",
            "2 + 3",
            "2*3",
            "2**3",
            "2^3",
            "2^{3}",
            "x_3",
            "1,3",
            "1.2.3",
            "0,125",
            "10:30",
            "1 1/2",
            "1/2/3",
            "3/0",
            "3x",
            "3k",
            "3 million",
            "minus 3",
            "-(3)",
            "x > 3",
            "sqrt(3)",
            "√3",
            "3π",
            "3²",
            r"\sqrt{3}",
            r"3\pi",
            r"1\frac{1}{2}",
            r"\frac{x}{3}",
            r"\frac{3}{x}",
            r"2 \times 3",
            r"\boxed{2, 3}",
            r"\boxed{yes} in 3 steps",
            r"\boxed{3",
            r"\boxed{4 - \pi}",
            r"\boxed{1/x}",
            r"\boxed{2xy}",
            r"\boxed{2\sin\theta}",
            r"\boxed{3 \text{ million}}",
            "none",
        ];
        for answer in answers.into_iter().chain([&*"9".repeat(LONGEST + 1)]) {
            assert_eq!(shown(result_of(answer)), "", "{answer}");
        }
    }

    #[test]
    fn an_expected_text_must_be_its_number_or_declare_it() {
        for text in [
            "18",
            "$18.00",
            "18%",
            "9 + 9\n#### 18",
            r"so $\boxed{18}$ in all 3 cases",
            "The answer is **18**.",
        ] {
            assert_eq!(shown(declared_in(text)), "18", "{text}");
        }
        for text in [
            "018",
            "18 kg",
            "1 180",
            "3, 18",
            "SELECT a WHERE b > 18",
            "The answer is 3 or 18",
            r"\boxed{18x}",
        ] {
            assert_eq!(shown(declared_in(text)), "", "{text}");
        }
    }
}
