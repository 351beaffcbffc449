use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::*;

fn chosen(expected: &[&str]) -> Option<String> {
    Scorer::choose(expected).map(|scorer| scorer.to_string())
}

#[test]
fn the_expected_answers_choose_the_scorer() {
    let prose = "The sky is blue because air scatters short waves more than long ones.";
    for (expected, name) in [
        (&["1", "0", "0", "1", "1", "0", "1", "1"][..], Some("number")),
        (&["Wed 14:00 | dinner | school", "007"], Some("exact")),
        (&["1/2", "42", "-1,200.5"], Some("number")),
        (&["She sells nine eggs for two dollars each.\n#### 18"], Some("number")),
        (&["We add both halves, and so we get $\\boxed{18}$."], Some("number")),
        (
            &["We add both halves, and so we get $\\boxed{2\\pi}$.", "4"],
            Some("mixed"),
        ),
        (&["We add both parts, and so we get $\\frac{1}{2}$"], None),
        (&["SELECT name FROM boats WHERE port = 'Brest' AND length > 12"], None),
        (&["{\"a\": 1}\n{\"a\": 2}", "```json\n[2]\n```"], Some("json")),
        (&["[1] is the source that says so, as all of the others do too."], None),
        (&[r"\boxed{2} and \boxed{3}"], None),
        (&[prose, "Yes"], None),
        (
            &["天空之所以是蓝色的，是因为空气对短波的散射比对长波的散射更强。"],
            None,
        ),
    ] {
        assert_eq!(chosen(expected).as_deref(), name, "{expected:?}");
    }
}

#[test]
fn each_scorer_ignores_only_the_form() {
    let object = r#"{"a": 1, "b": [2]}"#;
    for (name, expected, right, wrong) in [
        ("exact", "Yes", " Yes\n", "yes"),
        (
            "exact",
            r"2\sqrt{3}+1",
            r"So it is $\boxed{2\sqrt{3} + 1}$.",
            r"\boxed{2\sqrt{3} - 1}",
        ),
        ("exact", "1 2", r"\boxed{\text{1 2}}", r"\boxed{12}"),
        ("number", "#### 1200", "It costs $1,200.00.", "1200, or 12"),
        ("number", "After all costs, she has -$20", "\u{2212}20", "$20"),
        ("number", "0", "-0.0", "none"),
        (
            "json",
            object,
            "See [1]: ```{\"b\":[2.0],\"a\":1}```",
            r#"{"a": "1", "b": [2]}"#,
        ),
        (
            "json",
            object,
            r#"{"\u0061": 1e0, "b": [2]} {as asked}"#,
            r#"{"a": 1, "b": [2]} {"c": "#,
        ),
        ("json", "{\"a\": 1}\n{\"a\": 2}", r#"{"a":1} {"a":2}"#, r#"{"a": 1}"#),
        (
            "json",
            "[18446744073709551617]",
            "[18446744073709551617.0]",
            "[18446744073709551618]",
        ),
        (r"pattern:Answer: (\w)", "B", "Answer: B, not C", "B"),
        (r"pattern:\d+ kg", "It has 5 kg.", "5 kg in all", "15 kg"),
        ("gsm8k", "3 + 4\n#### 1,200", "so\n#### 1200.\n#### 7", "1200"),
    ] {
        let scorer: Scorer = name.parse().unwrap();
        assert_eq!(scorer.to_string(), name);
        assert!(scorer.is_right(right, expected), "{name}: {right}");
        assert!(!scorer.is_right(wrong, expected), "{name}: {wrong}");
    }
    assert!(Scorer::Gsm8kFlexible.is_right("7, so $1,200.", "#### 1200"));
    assert!(!Scorer::Number.fits("none") && !Scorer::Number.is_right("none", "none"));
    assert_eq!(
        Scorer::Exact.judge("I would say that this is most likely positive.", "positive"),
        None
    );
}

#[test]
fn a_proof_of_release_0_5_keeps_its_verdicts() {
    for (name, expected, answer) in [("number", "1/5", "4/5"), ("json", "[1]\n[2]", "[1]")] {
        let (old, new) = (Scorer::of_proof(name).unwrap(), name.parse::<Scorer>().unwrap());
        assert!(old.is_right(answer, expected) && old.in_proof() == name);
        assert!(!Scorer::of_proof(&new.in_proof()).unwrap().is_right(answer, expected));
    }
    assert!(!Scorer::of_proof("exact").unwrap().is_right(r"\boxed{a}", "a"));
}

/// Returns an expected answer of one of seven kinds, and the same with one change.
fn answer_and_changes(kind: usize, random: &mut StdRng) -> Vec<String> {
    let [a, b] = [0; 2].map(|_| random.random_range(1..2_000_000_u64) >> random.random_range(0..20) | 1);
    let lines = |all: &[u64]| Vec::from_iter(all.iter().map(|n| format!("{{\"n\": {n}}}"))).join("\n");
    let solution = |result: &str| format!("We count the {b} cases in the table, one by one.\n#### {result}");
    match kind {
        0 => vec![
            format!("{a}"),
            format!("-{a}"),
            format!("{}", a + 1),
            format!("1{a}"),
            format!("{a}.5"),
            format!("2/{a}1"),
        ],
        1 => vec![
            format!("-${a}.{b}"),
            format!("${a}.{b}"),
            format!("-${a}.0{b}"),
            format!("{b}"),
        ],
        2 => vec![
            format!("{a}/{b}"),
            format!("{}/{b}", a + 1),
            format!("{a}/{}", b + 1),
            format!("-{a}/{b}"),
        ],
        3 => [format!("{a}"), format!("-{a}"), format!("1,{a:03}"), format!("{a}^2")]
            .map(|one| solution(&one))
            .into(),
        4 => [
            format!(r"\frac{{{a}}}{{{b}}}"),
            format!(r"\frac{{{a}}}{{{b}0}}"),
            format!(r"\frac{{{a}}}{{\pi {b}}}"),
        ]
        .map(|one| format!(r"We add all of the parts, and get $\boxed{{{one}}}$."))
        .into(),
        5 => vec![
            lines(&[a, b]),
            lines(&[a]),
            lines(&[a, b + 1]),
            lines(&[a, b, b]),
            lines(&[a, b]).replace("\"n", "\"m"),
        ],
        _ => vec![
            format!("port {a}"),
            format!("pier {a}"),
            format!("port {a}1"),
            format!("{a}"),
            format!("not port {a}"),
        ],
    }
}

#[test]
fn in_generated_tasks_only_the_expected_answers_count_and_any_part_keeps_the_scorer() {
    let mut random = StdRng::seed_from_u64(1);
    for kind in (0..7).cycle().take(140) {
        let mut rows = Vec::from_iter((0..30).map(|_| answer_and_changes(kind, &mut random)));
        let choose = |rows: &[Vec<String>]| Scorer::choose(&Vec::from_iter(rows.iter().map(|row| &*row[0]))).unwrap();
        let scorer = choose(&rows);
        for row in &rows {
            let verdicts = Vec::from_iter(row.iter().map(|answer| scorer.is_right(answer, &row[0])));
            assert!(verdicts[0] && !verdicts[1..].contains(&true), "{row:?} {verdicts:?}");
        }
        rows.shuffle(&mut random);
        assert_eq!(
            choose(&rows[..random.random_range(1..30)]).to_string(),
            scorer.to_string()
        );
    }
}

#[test]
fn a_pattern_is_bounded() {
    assert!(Scorer::pattern(r"(\w{100}){100}").is_err() && Scorer::pattern(r"(a)\1").is_err());
    assert!(Scorer::pattern(&"a".repeat(PATTERN_LENGTH + 1)).is_err());
    let nested = Scorer::pattern("^(a+)+$").unwrap();
    assert!(!nested.is_right(&("a".repeat(100_000) + "b"), "a"));
}
