//! Draws a run on the terminal. A small screen shows the most important parts only: first the peer's own state, then the members, the loss curve,
//! and the latest events.

use ratatui::Frame;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::layout::Rect;
use ratatui::style::{Color, Modifier, Style};
use ratatui::symbols::Marker;
use ratatui::text::{Line, Span};
use ratatui::widgets::{Axis, Block, Borders, Chart, Dataset, GraphType, Paragraph};

use super::peer_state::PeerState;
use crate::amendments::OpenAmendment;
use crate::events::{MemberStatus, Status};
use crate::names::{self, NameColumn};
use crate::output::time;
use crate::peer_view::{Activity, PeerView};

/// Number of members that the keys PageUp and PageDown scroll.
const PAGE: usize = 10;
/// A name fills at most one of this many parts of a line.
const NAME_SHARE: usize = 4;

#[derive(Debug)]
pub struct View {
    is_coloured: bool,
    /// Number of members above the first one that is shown.
    scrolled: usize,
}

impl View {
    pub fn new(is_coloured: bool) -> Self {
        Self {
            is_coloured,
            scrolled: 0,
        }
    }

    /// Reacts to a key. Returns whether the user wants to quit.
    pub fn press(&mut self, key: KeyEvent) -> bool {
        match key.code {
            KeyCode::Char('q') | KeyCode::Esc => return true,
            // The terminal passes Ctrl-C on as a key.
            KeyCode::Char('c') => return key.modifiers.contains(KeyModifiers::CONTROL),
            KeyCode::Up => self.scrolled = self.scrolled.saturating_sub(1),
            KeyCode::PageUp => self.scrolled = self.scrolled.saturating_sub(PAGE),
            // `draw_members` limits this, so that the last member stays on the screen.
            KeyCode::Down => self.scrolled += 1,
            KeyCode::PageDown => self.scrolled += PAGE,
            _ => {}
        }
        false
    }

    /// Draws everything. `now` is in Unix seconds.
    pub fn draw(&mut self, frame: &mut Frame<'_>, peer: &PeerState, now: f64) {
        let mut rest = frame.area();
        let mut take = |height: usize| {
            let height = u16::try_from(height).unwrap_or(u16::MAX).min(rest.height);
            let taken = Rect { height, ..rest };
            (rest.y, rest.height) = (rest.y + height, rest.height - height);
            taken
        };
        let summary = self.summary(&peer.view, now, frame.area().width.into());
        let top = take(summary.len());
        frame.render_widget(Paragraph::new(summary), top);
        let Some(status) = &peer.view.status else { return };
        let left = usize::from(frame.area().height - top.height);
        let [curve, members, events] = heights(left, status.members.len());
        self.draw_curve(frame, take(curve), peer);
        self.draw_members(frame, take(members), peer, status);
        draw_events(frame, take(events), peer, now);
    }

    /// Returns the lines about the peer itself: the run's name and what the peer does now, the most important numbers, the peer's health,
    /// and open amendments.
    fn summary(&self, peer: &PeerView, now: f64, width: usize) -> Vec<Line<'static>> {
        let name = match &peer.status {
            Some(status) => status.name.clone(),
            None => "murmur watch".to_owned(),
        };
        let activity = activity(peer, now);
        let room = width.saturating_sub(activity.len() + 2).max(10);
        let first = vec![
            Span::styled(format!("{name:<room$.room$}  "), Modifier::BOLD),
            Span::raw(activity),
        ];
        let mut lines = vec![Line::from(first)];
        if let Some(status) = &peer.status {
            lines.push(Line::from(fitting(&numbers(status, peer), width)));
        }
        let (health, is_problem) = peer.headline(now);
        let style = match is_problem {
            true => self.colour(Color::Red).add_modifier(Modifier::BOLD),
            false => Style::new(),
        };
        lines.extend(wrap(&health, width).into_iter().map(|line| Line::styled(line, style)));
        let amendments = open_amendments(peer, now)
            .into_iter()
            .flat_map(|text| wrap(&text, width));
        lines.extend(amendments.map(|line| Line::styled(line, self.colour(Color::Yellow))));
        lines
    }

    fn draw_curve(&self, frame: &mut Frame<'_>, area: Rect, peer: &PeerState) {
        let block = panel("Loss by round: line = training, • = held-out text");
        let rounds = || peer.training.iter().chain(&peer.held_out).map(|point| point.0);
        if rounds().next().is_none() {
            let text = Paragraph::new("The curve begins with the first round.");
            frame.render_widget(text.block(block), area);
            return;
        }
        // A Braille character has two columns of dots.
        let most = 2 * usize::from(area.width);
        let (training, held_out) = (thinned(&peer.training, most), thinned(&peer.held_out, most));
        let losses = training.iter().chain(&held_out).map(|point| point.1);
        let datasets = vec![
            Dataset::default()
                .marker(Marker::Braille)
                .graph_type(GraphType::Line)
                .style(self.colour(Color::Cyan))
                .data(&training),
            Dataset::default()
                .marker(Marker::Dot)
                .graph_type(GraphType::Scatter)
                .style(self.colour(Color::Yellow))
                .data(&held_out),
        ];
        let chart = Chart::new(datasets)
            .x_axis(axis(bounds(rounds()), 0))
            .y_axis(axis(bounds(losses), 2))
            .legend_position(None)
            .block(block);
        frame.render_widget(chart, area);
    }

    fn draw_members(&mut self, frame: &mut Frame<'_>, area: Rect, peer: &PeerState, status: &Status) {
        // Two lines are for the title and the names of the columns.
        let rows = usize::from(area.height).saturating_sub(2);
        self.scrolled = self.scrolled.min(status.members.len().saturating_sub(rows));
        let names = ["member", "state", "votes", "points", "FLOP/s", "tokens", "last round"];
        let width = usize::from(area.width);
        let named = NameColumn::new(&peer.view.names, status.members.iter().map(|member| member.id))
            .at_most(width / NAME_SHARE);
        let mut lines = vec![Line::styled(
            row(names.map(str::to_owned), &named.blank(), width),
            Modifier::DIM,
        )];
        for member in status.members.iter().skip(self.scrolled).take(rows) {
            let is_own = member.id == status.me.id;
            let style = match is_own {
                true => Style::from(Modifier::BOLD),
                false => Style::new(),
            };
            lines.push(Line::styled(
                row(cells(member, is_own), &named.cell(&member.id), width),
                style,
            ));
        }
        let title = format!("Members ({})", status.members.len());
        let keys = match area.width {
            0..40 => "",
            _ => " ↑ ↓ scroll, q quits",
        };
        frame.render_widget(
            Paragraph::new(lines).block(panel(&title).title(Line::from(keys).right_aligned())),
            area,
        );
    }

    /// Returns a style with this colour, or without any if the user wants none.
    fn colour(&self, colour: Color) -> Style {
        match self.is_coloured {
            true => Style::from(colour),
            false => Style::new(),
        }
    }
}

/// Divides `height` lines among the loss curve, the members and the events. A part that would be too small gets none.
fn heights(height: usize, members: usize) -> [usize; 3] {
    let table = (members + 2).min(height * 2 / 5);
    match height {
        0..3 => [0, 0, 0],
        3..11 => [0, height, 0],
        11..17 => [height - table, table, 0],
        _ => [height - table - height / 5, table, height / 5],
    }
}

fn draw_events(frame: &mut Frame<'_>, area: Rect, peer: &PeerState, now: f64) {
    /// Width of the column with the age of an event.
    const AGE: usize = 13;
    let mut lines = Vec::new();
    for (t, text) in &peer.news {
        let mut age = time(now - t);
        for part in wrap(text, usize::from(area.width).saturating_sub(AGE)) {
            lines.push(Line::from(format!("{age:<AGE$}{part}")));
            age.clear();
        }
    }
    frame.render_widget(Paragraph::new(lines).block(panel("Events")), area);
}

/// Returns what the peer does now.
fn activity(peer: &PeerView, now: f64) -> String {
    match (peer.activity(), peer.status.as_ref().and_then(|status| status.stage)) {
        (Activity::Running, _) if peer.amendments.paused => "paused".to_owned(),
        (Activity::Running, Some(stage)) => stage.in_words(now),
        (activity, _) => activity.word().to_owned(),
    }
}

/// Returns the run's numbers in words, the most important first.
fn numbers(status: &Status, peer: &PeerView) -> Vec<String> {
    let loss = |name: &str, loss: Option<f64>| loss.map(|loss| format!("{name} {loss:.4}"));
    let numbers = [
        Some(format!("round {}", peer.shown_round())),
        loss("loss", status.loss),
        Some(format!("{} tokens/s", short(status.tokens_per_sec))),
        loss("held-out loss", status.val_loss),
        loss("at the start", peer.start_loss()),
        Some(format!("{} tokens in all", short(status.tokens as f64))),
    ];
    numbers.into_iter().flatten().collect()
}

/// Describes the open amendment on which this peer votes next, and counts the others. A stopped peer does not know them.
fn open_amendments(peer: &PeerView, now: f64) -> Vec<String> {
    /// Most characters of an amendment's effects and reason, which may fill a screen.
    const LONGEST: usize = 150;
    let open = &peer.amendments.open;
    let urgency = |one: &&OpenAmendment| (one.vote.is_some(), one.votes_at.map_or(u64::MAX, |at| at as u64));
    let Some(next) = open.iter().min_by_key(urgency).filter(|_| peer.is_live) else {
        return Vec::new();
    };
    let mut words = names::named(&next.motion.in_words(), &peer.names);
    if let Some((end, _)) = words.char_indices().nth(LONGEST) {
        words.replace_range(end.., "…");
    }
    let others = (open.len() > 1).then(|| format!("`murmur status` lists all {} open amendments.", open.len()));
    let first = format!("Open amendment {}: {words}", next.motion.id.short());
    [first, next.standing(&peer.dir, now)]
        .into_iter()
        .chain(others)
        .collect()
}

/// Returns what the table says about a member.
fn cells(member: &MemberStatus, is_own: bool) -> [String; 7] {
    let you = if is_own { " you" } else { "" };
    [
        format!("{}{you}", member.id.short()),
        member.state.clone(),
        format!("{:.1}%", 100.0 * member.weight),
        short(member.points as f64),
        member.gflops.map_or("-".to_owned(), |gflops| short(1e9 * gflops)),
        short(member.tokens as f64),
        member.last_round.map_or("never".to_owned(), |round| round.to_string()),
    ]
}

/// Returns a row of the members' table, with as many columns as fit.
fn row([member, state, votes, points, speed, tokens, last_round]: [String; 7], name: &str, width: usize) -> String {
    let columns = [
        format!("{member:<14}{name}"),
        format!("{state:<8}"),
        format!("{votes:>6}"),
        format!("{points:>6}"),
        format!("{speed:>6}"),
        format!("{tokens:>6}"),
        format!("{last_round:>10}"),
    ];
    fitting(&columns, width)
}

/// Returns a frame for a part of the screen: only a line above it, which contains the title.
fn panel(title: &str) -> Block<'static> {
    Block::new().borders(Borders::TOP).title(format!("{title} "))
}

fn axis([from, to]: [f64; 2], digits: usize) -> Axis<'static> {
    let labels = [from, to].map(|value| format!("{value:.digits$}"));
    Axis::default().bounds([from, to]).labels(labels)
}

/// Returns the smallest and the largest value. They differ at least a little, since nothing can be drawn between equal bounds.
fn bounds(values: impl Iterator<Item = f64>) -> [f64; 2] {
    let (low, high) = values.fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), value| {
        (low.min(value), high.max(value))
    });
    [low, high.max(low + 0.01)]
}

/// Returns at most `most` points of a curve. Each is the mean of neighbouring points.
fn thinned(curve: &[(f64, f64)], most: usize) -> Vec<(f64, f64)> {
    let size = curve.len().div_ceil(most.max(1)).max(1);
    let mean = |points: &[(f64, f64)]| {
        let sum = points
            .iter()
            .fold((0.0, 0.0), |sum, point| (sum.0 + point.0, sum.1 + point.1));
        (sum.0 / points.len() as f64, sum.1 / points.len() as f64)
    };
    curve.chunks(size).map(mean).collect()
}

/// Joins the first parts that fit into a line. Cuts off no part, because half a number would be wrong.
fn fitting(parts: &[String], width: usize) -> String {
    let mut line = String::new();
    for part in parts {
        let gap = if line.is_empty() { "" } else { "  " };
        if names::cells(&line) + gap.len() + names::cells(part) > width {
            break;
        }
        line = line + gap + part;
    }
    line
}

/// Breaks a text into lines of at most `width` characters. A longer word gets a line of its own.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Returns a number with at most four digits and a letter: `950`, `12.3k`, `4.5M`.
fn short(mut number: f64) -> String {
    let (mut unit, mut larger_units) = ("", ["k", "M", "G", "T", "P"].into_iter());
    // 999.96 would be shown as 1000.0.
    while number >= 999.95
        && let Some(larger) = larger_units.next()
    {
        (number, unit) = (number / 1000.0, larger);
    }
    match unit {
        "" => format!("{number:.0}"),
        _ => format!("{number:.1}{unit}"),
    }
}

#[cfg(test)]
mod tests {
    use coordinatorless::types::{Hash, PeerId, RunId};
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;
    use crate::events::{Doing, Event, Line as LogLine, OwnStatus, Stage};
    use crate::health::{Health, State};

    const NOW: f64 = 1000.0;

    fn member(id: u8, weight: f64, state: &str) -> MemberStatus {
        MemberStatus {
            id: PeerId([id; 32]),
            weight,
            tokens: 1_234_567,
            points: 12_345,
            last_round: Some(12),
            gflops: Some(50.3),
            state: state.to_owned(),
        }
    }

    fn status() -> Status {
        Status {
            run: RunId::default(),
            name: "tiny".to_owned(),
            branch: 0,
            round: 12,
            record: Hash::default(),
            model_root: Hash::default(),
            loss: Some(2.1234),
            val_loss: Some(2.3456),
            tokens: 9_876_543,
            tokens_per_sec: 1234.0,
            members: vec![
                member(1, 0.4, "training"),
                member(2, 0.35, "silent"),
                member(3, 0.25, "training"),
            ],
            has_probation: false,
            me: OwnStatus {
                id: PeerId([3; 32]),
                points: 12_345,
                earning_per_hour: 100.0,
                utilisation: None,
                upload: 0,
                download: 0,
                disk: 0,
                text: Default::default(),
            },
            ticket: None,
            pid: 1,
            addresses: Vec::new(),
            health: Some(Health {
                state: State::Healthy,
                text: "Healthy: 2 of 2 other members answer, and your work counts.".to_owned(),
            }),
            stage: Some(Stage {
                round: 13,
                doing: Doing::Training,
                since: NOW - 5.0,
                until: Some(NOW + 4.5),
            }),
            updated: NOW - 200.0,
        }
    }

    /// A peer that trains with two others.
    fn peer() -> PeerState {
        let mut peer = PeerState::default();
        peer.set_view(PeerView {
            status: Some(status()),
            is_live: true,
            ..PeerView::default()
        });
        peer.training = (1..=12)
            .map(|round| (f64::from(round), 5.0 - 0.2 * f64::from(round)))
            .collect();
        peer.held_out = vec![(6.0, 4.0), (12.0, 2.8)];
        let event = Event::MemberJoined {
            peer: PeerId([2; 32]),
            round: 4,
            reason: String::new(),
        };
        peer.add(LogLine { t: NOW - 200.0, event });
        peer
    }

    fn drawn(view: &mut View, peer: &PeerState, width: u16, height: u16) -> Terminal<TestBackend> {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| view.draw(frame, peer, NOW)).unwrap();
        terminal
    }

    fn screen(peer: &PeerState, width: u16, height: u16) -> String {
        drawn(&mut View::new(true), peer, width, height).backend().to_string()
    }

    #[track_caller]
    fn shows(screen: &str, texts: &[&str]) {
        for text in texts {
            assert!(screen.contains(text), "expected {text:?}:\n{screen}");
        }
    }

    #[test]
    fn a_usual_screen_shows_the_whole_run() {
        for (width, height) in [(120, 40), (80, 24)] {
            let screen = screen(&peer(), width, height);
            shows(
                &screen,
                &["tiny", "training, 5 s at most", "2 of 2 other members answer"],
            );
            shows(&screen, &["round 12  loss 2.1234  1.2k tokens/s  held-out loss 2.3456"]);
            shows(&screen, &["Loss by round", "2.60", "4.80"]);
            shows(
                &screen,
                &[
                    "Members (3)",
                    "0303030303 you  training   25.0%   12.3k   50.3G",
                    "silent",
                ],
            );
            shows(
                &screen,
                &["Events", "3.3 minutes  0202020202 became a member in round 4"],
            );
        }
    }

    #[test]
    fn the_most_urgent_amendment_is_shown_as_text_with_the_command_to_object() {
        let open = |id: u8, votes_at| {
            let mut open = OpenAmendment::default();
            (open.motion.id, open.votes_at) = (Hash([id; 32]), votes_at);
            open.motion.reason = format!("a spike\u{1b}[2J{}", " and more".repeat(500));
            open
        };
        let mut peer = peer();
        (peer.view.amendments.open, peer.view.dir) = (vec![open(8, None), open(9, Some(NOW + 600.0))], "d".into());
        let command = "To object: murmur vote 0909090909 no --dir d";
        let texts = ["a spike\u{fffd}[2J", command, "all 2 open amendments", "Members (3)"];
        shows(&screen(&peer, 140, 24), &texts);
    }

    #[test]
    fn names_stand_beside_the_ids_and_keep_the_columns() {
        let dir = tempfile::tempdir().unwrap();
        let signature = [Hash::default(); 2];
        let signed = |name: &str| serde_json::json!({"name": name, "version": 1, "signature": signature});
        let id = |byte: u8| PeerId([byte; 32]).to_string();
        let names = serde_json::json!({id(1): signed("Zoë"), id(2): signed(&"x".repeat(32))});
        std::fs::write(dir.path().join("names.json"), names.to_string()).unwrap();
        let mut peer = peer();
        peer.view.names = coordinatorless::names::Names::read(dir.path());
        let rows = [
            "0101010101     Zoë              training",
            "0202020202     xxxxxxxxxxxxxx…  silent",
            "0303030303 you                  training",
        ];
        shows(&screen(&peer, 60, 24), &rows);
    }

    #[test]
    fn a_small_screen_shows_what_matters_most() {
        let small = screen(&peer(), 40, 10);
        shows(
            &small,
            &["tiny", "training, 5 s at most", "round 12  loss 2.1234  1.2k tokens/s"],
        );
        shows(
            &small,
            &[
                "2 of 2 other members answer,",
                "your work counts.",
                "Members (3)",
                "0303030303 you",
            ],
        );
        assert!(!small.contains("Events") && !small.contains("Loss by round"), "{small}");
        shows(&screen(&peer(), 5, 3), &["tiny"]);
        shows(&screen(&peer(), 1, 1), &["t"]);
    }

    #[test]
    fn a_screen_of_any_size_is_drawn() {
        let mut alone = peer();
        (alone.training, alone.held_out) = (vec![(1.0, 5.0)], Vec::new());
        let mut stopped = peer();
        stopped.view.is_live = false;
        for peer in [peer(), alone, stopped, PeerState::default()] {
            for width in (0..50).chain([300]) {
                for height in (0..30).chain([100]) {
                    drawn(&mut View::new(true), &peer, width, height);
                }
            }
        }
    }

    #[test]
    fn a_peer_that_does_not_run_says_so() {
        let mut peer = peer();
        let mut last = status();
        last.stand_still();
        peer.view.status = Some(last);
        shows(&screen(&peer, 80, 24), &["not working"]);
        peer.view.is_live = false;
        shows(
            &screen(&peer, 80, 24),
            &["stopped", "This peer has stopped.", "3.3 minutes old", "round 12"],
        );
        let end =
            r#"{"round": 14, "trained_round": 12, "tokens": 9, "points": 5, "unproven_points": 0, "contested": false}"#;
        peer.view.ended = Some(serde_json::from_str(end).unwrap());
        shows(&screen(&peer, 80, 24), &["  ended", "5 final points"]);
        shows(
            &screen(&PeerState::default(), 80, 24),
            &["This peer has not started yet.", "murmur join"],
        );
    }

    #[test]
    fn without_colour_only_the_default_one_is_used() {
        let mut peer = peer();
        if let Some(health) = peer.view.status.as_mut().and_then(|status| status.health.as_mut()) {
            health.state = State::Alone;
        }
        let colours = |is_coloured| {
            let terminal = drawn(&mut View::new(is_coloured), &peer, 80, 24);
            let cells = terminal.backend().buffer().content();
            cells.iter().filter(|cell| cell.fg != Color::Reset).count()
        };
        assert_eq!(colours(false), 0);
        assert!(colours(true) > 0);
    }

    #[test]
    fn the_arrow_keys_scroll_the_members_up_to_the_last_one() {
        let mut peer = peer();
        if let Some(status) = &mut peer.view.status {
            status.members = (1..=50).map(|id| member(id, 0.02, "training")).collect();
        }
        let mut view = View::new(true);
        let mut after = |key: KeyCode| {
            assert!(!view.press(key.into()));
            drawn(&mut view, &peer, 40, 10).backend().to_string()
        };
        assert!(!after(KeyCode::Down).contains("0101010101"));
        shows(&after(KeyCode::Up), &["0101010101"]);
        for _ in 0..9 {
            after(KeyCode::PageDown);
        }
        // 50 is 32 in hexadecimal.
        shows(&after(KeyCode::Down), &["3232323232"]);
        assert!(!after(KeyCode::Up).contains("3232323232"));
    }

    #[test]
    fn q_escape_and_ctrl_c_quit() {
        let mut view = View::new(true);
        assert!(view.press(KeyCode::Char('q').into()) && view.press(KeyCode::Esc.into()));
        assert!(view.press(KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL)));
        assert!(!view.press(KeyCode::Char('c').into()));
    }

    #[test]
    fn numbers_are_short_and_never_cut_off() {
        for (number, text) in [
            (0.0, "0"),
            (950.0, "950"),
            (999.96, "1.0k"),
            (12_345.0, "12.3k"),
            (4.5e6, "4.5M"),
        ] {
            assert_eq!(short(number), text);
        }
        let parts = ["round 12".to_owned(), "loss 2.1234".to_owned()];
        assert_eq!(fitting(&parts, 20), "round 12");
        assert_eq!(fitting(&parts, 21), "round 12  loss 2.1234");
    }
}
