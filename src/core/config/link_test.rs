//! Tests of `[[link]]` parsing, including the line and field reported for each error.

use std::time::Duration;

use super::link::{Bandwidth, Percent, Quantity};
use super::parse_test::MINIMAL;
use super::validation_test::{SECOND, assert_rejected};
use super::*;

/// Returns a two-region configuration with `lines` appended, starting at line 14.
fn config_with(lines: &str) -> String {
    format!("{MINIMAL}{SECOND}{lines}")
}

fn parse(lines: &str) -> ClusterConfig {
    ClusterConfig::parse("regions.toml", &config_with(lines)).unwrap()
}

fn quantity<const MAX: u32>(number: f64) -> Quantity<MAX> {
    number.try_into().unwrap()
}

fn direction(from: &str, to: &str) -> Direction {
    Direction {
        from: from.parse().unwrap(),
        to: to.parse().unwrap(),
    }
}

#[test]
fn between_applies_to_both_directions() {
    let config = parse(
        "[[link]]\nbetween = [\"us-east\", \"eu-west\"]\nround_trip_ms = 80\njitter_ms = 1.5\nloss_percent = 0.1\n\
         reorder_percent = 2\nbandwidth_mbit = 100\n",
    );
    let shape = LinkShape {
        round_trip_ms: quantity(80.0),
        jitter_ms: quantity(1.5),
        loss_percent: quantity(0.1),
        reorder_percent: quantity(2.0),
        bandwidth_mbit: quantity(100.0),
        cut: false,
    };
    assert_eq!(config.link(direction("us-east", "eu-west")), shape);
    assert_eq!(config.link(direction("eu-west", "us-east")), shape);
    assert_eq!(shape.one_way(), Duration::from_millis(40));
}

#[test]
fn directional_entry_overrides_its_fields_in_any_order() {
    let config = parse(
        "[[link]]\nfrom = \"eu-west\"\nto = \"us-east\"\nloss_percent = 5\ncut = true\n\
         [[link]]\nbetween = [\"us-east\", \"eu-west\"]\nround_trip_ms = 80\nloss_percent = 1\n",
    );
    let back = config.link(direction("eu-west", "us-east"));
    assert_eq!((back.round_trip_ms, back.cut), (quantity(80.0), true));
    assert_eq!(back.loss_percent, quantity(5.0));
    let forth = config.link(direction("us-east", "eu-west"));
    assert_eq!((forth.loss_percent, forth.cut), (quantity(1.0), false));
}

#[test]
fn unconfigured_link_has_no_impairments() {
    let shape = parse("").link(direction("us-east", "eu-west"));
    assert_eq!(shape, LinkShape::default());
    assert_eq!(shape.bandwidth_mbit.transmission_time(1_000_000), Duration::ZERO);
    assert!(!shape.loss_percent.includes(0));
}

#[test]
fn commented_examples_in_the_shipped_file_are_valid() {
    let shipped = include_str!("../../../regions.toml");
    let text: String = shipped
        .lines()
        .map(|line| match line.strip_prefix("# ") {
            Some(rest) if rest.starts_with('[') || rest.contains(" = ") => format!("{rest}\n"),
            _ => format!("{line}\n"),
        })
        .collect();
    let config = ClusterConfig::parse("regions.toml", &text).unwrap();
    for direction in config.directions() {
        assert_ne!(config.link(direction).round_trip_ms, quantity(0.0), "{direction}");
    }
}

#[test]
fn links_require_two_known_regions() {
    let missing = "specify two regions";
    for (lines, line, field, words) in [
        ("[[link]]\nround_trip_ms = 1\n", 14, "link", vec![missing]),
        ("[[link]]\nfrom = \"us-east\"\n", 14, "link", vec![missing]),
        (
            "[[link]]\nbetween = [\"us-east\", \"eu-west\"]\nto = \"us-east\"\n",
            14,
            "link",
            vec![missing],
        ),
        (
            "[[link]]\nbetween = [\"us-east\"]\n",
            15,
            "link.between",
            vec![missing],
        ),
        (
            "[[link]]\nbetween = [\"us-east\", \"mars\"]\n",
            15,
            "link.between",
            vec!["no region mars", "us-east, eu-west"],
        ),
        (
            "[[link]]\nfrom = \"us-east\"\nto = \"mars\"\n",
            16,
            "link.to",
            vec!["no region mars"],
        ),
        (
            "[[link]]\nfrom = \"us-east\"\nto = \"us-east\"\n",
            16,
            "link.to",
            vec!["us-east", "itself"],
        ),
        (
            "[[link]]\nbetween = [\"us-east\", \"eu-west\"]\nrtt = 1\n",
            16,
            "link",
            vec!["`rtt`", "`round_trip_ms`"],
        ),
        (
            "[[link]]\nbetween = [\"us-east\", \"eu-west\"]\njitter_ms = \"1\"\n",
            16,
            "link.jitter_ms",
            vec!["expected a duration"],
        ),
    ] {
        assert_rejected(&config_with(lines), line, field, &words);
    }
}

#[test]
fn duplicate_links_are_rejected() {
    let twice =
        "[[link]]\nbetween = [\"us-east\", \"eu-west\"]\n[[link]]\nbetween = [\"eu-west\", \"us-east\"]\n";
    assert_rejected(
        &config_with(twice),
        16,
        "link.between",
        &["between eu-west and us-east", "line 14"],
    );
    let twice =
        "[[link]]\nfrom = \"us-east\"\nto = \"eu-west\"\n[[link]]\nfrom = \"us-east\"\nto = \"eu-west\"\n";
    assert_rejected(
        &config_with(twice),
        17,
        "link.from",
        &["from us-east to eu-west", "line 14"],
    );
    parse(
        "[[link]]\nfrom = \"us-east\"\nto = \"eu-west\"\n[[link]]\nfrom = \"eu-west\"\nto = \"us-east\"\n\
         [[link]]\nbetween = [\"us-east\", \"eu-west\"]\n",
    );
}

#[test]
fn link_option_ranges_are_inclusive() {
    for (name, maximum) in [
        ("round_trip_ms", 10_000),
        ("jitter_ms", 10_000),
        ("loss_percent", 100),
        ("reorder_percent", 100),
        ("bandwidth_mbit", 100_000),
    ] {
        let lines =
            |number: &str| format!("[[link]]\nbetween = [\"us-east\", \"eu-west\"]\n{name} = {number}\n");
        for good in [
            "0",
            "0.001",
            "7.25",
            &maximum.to_string(),
            &format!("{maximum}.0"),
        ] {
            parse(&lines(good));
        }
        for bad in ["-1", "-0.001", "0.0001", "nan", "inf", &format!("{maximum}.001")] {
            let range = format!("use 0 to {maximum}");
            assert_rejected(
                &config_with(&lines(bad)),
                16,
                &format!("link.{name}"),
                &[&range, "(default 0)"],
            );
        }
    }
}

#[test]
fn percentage_matches_its_fraction_of_random_draws() {
    let half: Percent = quantity(50.0);
    assert!(half.includes(u64::MAX / 2) && !half.includes(u64::MAX / 2 + 2));
    let all: Percent = quantity(100.0);
    assert!(all.includes(u64::MAX));
    assert!(!Percent::default().includes(0));
}

#[test]
fn bandwidth_converts_between_bytes_and_time() {
    let ten_mbit: Bandwidth = quantity(10.0);
    assert_eq!(ten_mbit.transmission_time(1250), Duration::from_millis(1));
    assert_eq!(ten_mbit.bytes_in(Duration::from_millis(1)), Some(1250));
    assert_eq!(Bandwidth::default().bytes_in(Duration::from_secs(1)), None);
}
