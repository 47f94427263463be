//! Prints the start of the report: its [`Summary`] of the present and the recent answers.

use super::finding_text;
use crate::report::{Concern, Repeats, Summary, SummaryRow};

pub(super) fn render(summary: &Summary) -> String {
    let present: String = summary.present.iter().map(concern_text).collect();
    let answers = answers_text(summary);

    let has_both = !present.is_empty() && !answers.is_empty();
    let separator = if has_both { "\n" } else { "" };
    format!("{}\n{present}{separator}{answers}", summary.headline)
}

fn answers_text(summary: &Summary) -> String {
    let mut text = repeats_text(&summary.repeats);

    if !summary.others.is_empty() {
        text += "Other answers:\n";
        text += &rows_text(&summary.others);
    }

    if !summary.unprotected.is_empty() {
        text += "Not protected:\n";
        text += &rows_text(&summary.unprotected);
    }

    for prediction in &summary.predictions {
        let route = prediction.route.escape_debug();
        text += &format!("Enforcing {route} {}\n", prediction.text);
    }
    text
}

fn concern_text(concern: &Concern) -> String {
    let label = match &concern.route {
        Some(route) => &format!("{} has a problem", route.escape_debug()),
        None if concern.is_problem => "problem",
        None => "warning",
    };
    finding_text(label, &concern.finding)
}

fn repeats_text(Repeats { count, text }: &Repeats) -> String {
    match count {
        0 => String::new(),
        1 => format!("1 repeated request was kept from the API: {text}.\n"),
        _ => format!("{count} repeated requests were kept from the API: {text}.\n"),
    }
}

fn rows_text(rows: &[SummaryRow]) -> String {
    let (mut route_width, mut text_width) = (0, 0);
    for row in rows {
        route_width = route_width.max(row.route.escape_debug().count());
        text_width = text_width.max(row.text.chars().count());
    }

    let mut text = String::new();
    for row in rows {
        let route = row.route.escape_debug().to_string();
        text += &format!(
            "{:>6}  {route:route_width$}  {:text_width$}  last {} ago\n",
            row.count, row.text, row.age
        );
    }
    text
}
