//! Renders the dashboard as HTML.
//!
//! `page` builds the frame of the page once for each visitor. `parts` builds the pieces that change, at every update;
//! each has a function in a submodule. These functions do no I/O and read no clock, so a piece whose data is unchanged
//! gets the same HTML and is not sent again.
//!
//! For example, `log::lanes` renders the part `log`, which the browser puts into the element `part-log`.
//! To add a part, list it in both `parts` and `page`.

mod charts;
mod cluster;
mod failovers;
mod log;
mod market;
mod picture;
mod ring;
mod text;

use bazaar_protocol::samples::SAMPLE_STOCKS;
use maud::{DOCTYPE, Markup, PreEscaped, html};

pub(super) use self::log::entry_page;
use super::{control::Verb, model::View, parts::Parts};

/// A function that returns the commands to offer as buttons for a process, given its name. It returns none unless the
/// dashboard controls a local cluster.
type Verbs<'a> = &'a dyn Fn(&str) -> &'static [Verb];

/// The HTML of all parts that change, by name.
pub(super) fn parts(view: &View, verbs: Verbs<'_>) -> Vec<(&'static str, String)> {
    let parts = [
        ("state", cluster::state(view)),
        ("log", log::lanes(view)),
        ("cluster", cluster::diagram(view, verbs)),
        ("next", cluster::next_step(view, verbs)),
        ("failovers", failovers::list(view)),
        ("traffic", charts::traffic(view)),
    ];
    parts.map(|(name, markup)| (name, markup.into_string())).into()
}

/// Renders the complete page. `parts` is `None` if the client may not read without a token; the page's script then asks
/// the user for one. `is_playground` adds the hints for the buttons that control a local cluster.
pub(super) fn page(parts: Option<&Parts>, is_playground: bool) -> Markup {
    // This renders the container of one part, with its current HTML. `changed_after(0)` returns all parts.
    let part = |name: &str| {
        let html = parts.and_then(|parts| parts.changed_after(0).find(|part| part.name == name));
        html! { div id={ "part-" (name) } { (PreEscaped(html.map_or("", |part| &*part.html))) } }
    };
    let body = html! {
        header {
            h1 { "Stock bazaar" }
            nav #views aria-label="Views" hidden { a href="#/cluster" { "Cluster" } a href="#/market" { "Market" } }
            @if is_playground { p #trading-notice { "Trade slowly is on " button #stop-trading type="button" { "Stop" } } }
            (part("state"))
            p #signed-in hidden { span #sender { } " " button #sign-out type="button" { "Sign out" } }
        }
        div #disconnected role="alert" hidden { }
        div #locked role="alert" hidden { }
        (sign_in_form())
        noscript { p { "Trading and signing in need JavaScript." } }
        main #main hidden[parts.is_none()] {
            (market::view())
            div #cluster-view {
                (section("cluster", "Processes", &html! {
                    @if is_playground { (controls()) }
                    (picture::arrow_heads())
                    (part("cluster"))
                    div #replay hidden { p.badge { } div { } }
                    p #replay-caption role="status" { }
                    @if is_playground { (playground()) }
                    (part("next"))
                }))
                (section("failovers", "Recovery", &html! {
                    (replay_controls())
                    (part("failovers"))
                    @if is_playground { (experiments()) }
                }))
                (section("log", "Raft logs", &html! {
                    div.tools {
                        @if is_playground { button.local type="button" data-verb="compact" { "Compact logs" } }
                        button #hold type="button" aria-pressed="false" { "Hold still" }
                    }
                    (part("log"))
                    div #replay-log { p { "At this step of the replay, as far as they were recorded." } div { } }
                    div #entry aria-live="polite" { }
                }))
                (section("traffic", "Traffic", &part("traffic")))
            }
        }
        footer { a href="/docs" { "API reference" } }
    };
    document("Stock bazaar", &body)
}

/// Renders a section of the page with the heading `title`. `id` is the HTML id of the section.
fn section(id: &str, title: &str, content: &Markup) -> Markup {
    html! {
        section id=(id) tabindex="-1" aria-labelledby={ (id) "-title" } {
            h2 id={ (id) "-title" } { (title) }
            (content)
        }
    }
}

/// The HTML document around `body`.
fn document(title: &str, body: &Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) }
                link rel="icon" href="data:,";
                link rel="stylesheet" href="/ui/page.css";
                script src="/ui/page.js" type="module" { }
            }
            body {
                a.skip href="#main" { "Skip to content" }
                (body)
            }
        }
    }
}

/// Renders the form for entering a token. It is hidden until the page's script finds that a token is needed.
fn sign_in_form() -> Markup {
    html! {
        form #sign-in hidden {
            label for="token" { "Token" }
            input #token type="password" autocomplete="off" required pattern="[!-~]+" title="a token as printed by 'bazaar tokens new'";
            button { "Sign in" }
            label #over-http hidden { input #token-over-http type="checkbox"; " Send the token without TLS" }
            p { "Reading needs the scope 'read', trading the scope 'trade'. This tab forgets the token when you close it." }
            p.bad #sign-in-error role="alert" { }
        }
    }
}

/// Renders the buttons for stepping through a failover.
fn replay_controls() -> Markup {
    html! {
        div.tools #replay-controls role="group" aria-label="Replay" hidden {
            button #replay-end type="button" aria-keyshortcuts="Escape" { "Live" }
            button #replay-back type="button" aria-keyshortcuts="ArrowLeft" { "Back" }
            button #replay-next type="button" aria-keyshortcuts="ArrowRight" { "Next" }
            button #replay-play type="button" { "Replay" }
        }
    }
}

/// Renders the row that the script fills with the buttons of the selected process. The switch makes the page trade, so
/// that a fault has something to interrupt.
fn controls() -> Markup {
    html! {
        div.tools.local {
            div #controls role="group" aria-label="Selected process" { }
            span.note #slow-trades-result { }
            label { input #slow-trades type="checkbox" role="switch" autocomplete="off" data-stocks=(SAMPLE_STOCKS.join(" ")); "Trade slowly" }
        }
    }
}

/// Renders suggestions for a new cluster. The script ticks them off, and collapses the list when all are done. The style
/// sheet hides each invitation to cause a fault while the cluster cannot afford one.
fn experiments() -> Markup {
    html! {
        details.local #experiments open { summary { "Things to try" } ol {
            li data-experiment="election" { strong { "Elect a new leader" } span { "Turn on " b { "Trade slowly" } ", and press " b { "Kill" } " on the leader." } }
            li data-experiment="replay" { strong { "Catch up by log replay" } span { "Press " b { "Restart" } " on a killed replica. It gets the entries that it has missed." } }
            li data-experiment="snapshot" { strong { "Catch up by snapshot" } span { span.risky { "Kill a replica while you trade. " } "While a replica is down, press " b { "Compact logs" } ", and then restart it." } }
            li data-experiment="overwrite" { strong { "Overwrite an entry" } span { span.risky { b { "Isolate" } " the leader during trading. " } "An isolated leader loses its last entries when you press " b { "Heal" } "." } }
        } }
    }
}

/// Renders the hints for the buttons that kill and isolate processes. The script fills the second one.
fn playground() -> Markup {
    html! {
        p.note #playground-hint { "For buttons that kill and isolate replicas, open the full URL that 'bazaar cluster start' prints. With tokens, they need the scope 'trade'." }
        p.note.local #playground-result role="status" { }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dashboard::fixtures;

    fn rendered(view: &View) -> String {
        let mut all = Parts::default();
        all.update(parts(view, &|_| &[Verb::Kill]));
        page(Some(&all), true).into_string()
    }

    #[test]
    fn the_page_works_without_scripts_and_has_no_inline_ones() {
        let page = rendered(&fixtures::view());
        for (name, _) in parts(&fixtures::view(), &|_| &[]) {
            assert!(page.contains(&format!("<div id=\"part-{name}\"><")), "{name}");
        }
        assert!(page.contains("replica 3 leads term 7; can lose 1 more replica"));
        assert!(!page.contains("style=") && !page.contains("<style") && !page.contains("onclick"));
        assert_eq!(page.matches("<script").count(), 1);
    }

    #[test]
    fn texts_from_processes_are_escaped() {
        let mut view = fixtures::view();
        view.condition.summary = "<img src=x>".into();
        view.warnings.insert("<img src=y>".into());
        let page = rendered(&view);
        assert!(page.contains("&lt;img src=y") && !page.contains("<img"));
    }
}
