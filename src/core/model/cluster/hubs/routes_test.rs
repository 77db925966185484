//! Runs the routing protocol on a hierarchy until it converges. Regions are single letters.

use super::*;

const REGIONS: &str = "abcmxyz";

fn node(name: char) -> PeerNode {
    PeerNode {
        region: name.to_string().parse().unwrap(),
        node: name.to_string().parse().unwrap(),
    }
}

fn ids(names: &str) -> Vec<RegionId> {
    names.chars().map(|name| node(name).region).collect()
}

fn layout() -> HubLayout {
    let uplinks = [('m', "c"), ('x', "ab"), ('y', "ba"), ('z', "m")];
    let uplinks = uplinks.map(|(name, hubs)| (node(name).region, ids(hubs)));
    HubLayout::new(&ids(REGIONS), uplinks.into()).unwrap()
}

#[test]
fn routes_avoid_failed_links_and_never_loop() {
    let layout = layout();
    let mut tables: BTreeMap<_, _> = REGIONS
        .chars()
        .map(|name| (name, RouteTable::default()))
        .collect();
    // Each step starts from the routes of the previous step.
    for (cut, from, to, expected) in [
        ("", 'x', 'y', Some("a")),
        ("", 'y', 'x', Some("b")),
        ("", 'z', 'y', Some("mcb")),
        ("ax", 'x', 'z', Some("bcm")),
        ("ax by", 'x', 'y', Some("ba")),
        ("ac bx", 'x', 'z', Some("abcm")),
        ("ab ac", 'a', 'b', None),
        ("mz", 'x', 'z', None),
        ("", 'x', 'z', Some("acm")),
    ] {
        for name in REGIONS.repeat(ROUTE_HUBS_MAX).chars() {
            let local = node(name).region;
            let others = || REGIONS.chars().filter(|other| *other != name);
            let linked = others().filter(|other| {
                layout.are_neighbors(local, node(*other).region)
                    && !cut
                        .split(' ')
                        .any(|link| link.contains(name) && link.contains(*other))
            });
            // Spokes announce routes too, which their neighbors must ignore.
            let announce = |other| (node(other), Arc::new(tables[&other].announcement(local, true)));
            let neighbors = linked.map(announce).collect();
            let table = RouteTable::select(&layout, local, others().map(node), &neighbors, BTreeSet::new());
            tables.insert(name, table);
        }
        let expected: Option<Route> = expected.map(|hubs| hubs.chars().map(node).collect());
        assert_eq!(
            tables[&from].to_node(&node(to)),
            expected.as_ref(),
            "without {cut}"
        );
    }
}

#[test]
fn spoke_depends_on_its_last_hub() {
    let dependent = |members| layout().dependent_on(node('a').region, &ids(members));
    assert_eq!(dependent(REGIONS), None);
    assert_eq!(dependent("acx"), Some(node('x').region));
}
