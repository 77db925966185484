//! Derives the shape and the features of a run from its seed.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use atoll_core::model::limits;
use strum::IntoEnumIterator as _;

use super::{Definition, Feature};
use crate::rng::Rng;
use crate::runner::params::{Faults, RunParams};

/// The initial shapes and their weights. Large clusters are rare because they are expensive.
const SHAPES: [(Shape, usize); 8] = [
    (Shape::new(1, 1), 2),
    (Shape::new(2, 1), 4),
    (Shape::new(3, 1), 5),
    (Shape::new(1, 3), 5),
    (Shape::new(1, 4), 1),
    (Shape::new(1, 5), 1),
    (Shape::new(2, 3), 2),
    (Shape::new(3, 3), 1),
];

/// The initial size of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shape {
    pub regions: u64,
    /// Nodes per region.
    pub nodes: u64,
}

impl Shape {
    const fn new(regions: u64, nodes: u64) -> Self {
        Self { regions, nodes }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}x{}", self.regions, self.nodes)
    }
}

impl FromStr for Shape {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let count = |text: &str| text.parse::<u64>().ok().filter(|count| *count > 0);
        text.split_once('x')
            .and_then(|(regions, nodes)| Some(Self::new(count(regions)?, count(nodes)?)))
            .ok_or("expected the numbers of regions and nodes, such as 2x3")
    }
}

/// Overrides for the random choices of a plan.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Selection {
    /// With --swarm: enable only these features, their prerequisites and the features of every run.
    #[arg(long, requires = "swarm", value_delimiter = ',', value_name = "FEATURES")]
    pub only: Vec<Feature>,
    /// With --swarm: disable these features and the features that require them.
    #[arg(
        long,
        requires = "swarm",
        value_delimiter = ',',
        value_name = "FEATURES",
        hide_possible_values = true
    )]
    pub without: Vec<Feature>,
    /// With --swarm: the number of regions and of nodes per region, such as 2x3.
    #[arg(long, requires = "swarm")]
    pub shape: Option<Shape>,
}

impl Selection {
    /// Checks that every requested feature can run in the requested shape.
    pub fn validate(&self) -> Result<(), String> {
        let Some(shape) = self.shape else { return Ok(()) };
        let mut needed = self.only.iter().copied().flat_map(with_prerequisites);
        match needed.find(|feature| !(feature.definition().fits)(shape)) {
            Some(feature) => Err(format!(
                "{} cannot run in a {shape} cluster; change or omit --shape",
                feature.name()
            )),
            None => Ok(()),
        }
    }
}

/// The shape and the features of one run.
#[derive(Debug, Clone)]
pub struct Plan {
    pub seed: u64,
    pub shape: Shape,
    pub features: BTreeSet<Feature>,
}

impl Plan {
    /// Generates the plan for `seed`. Each feature has its own random stream, so a new feature
    /// rarely changes the other choices of a seed.
    pub fn draw(seed: u64, selection: &Selection) -> Self {
        let mut plan = Self {
            seed,
            shape: selection
                .shape
                .unwrap_or_else(|| draw_shape(seed, &selection.only)),
            features: BTreeSet::new(),
        };
        let is_selected = |feature: &Feature| {
            let percent = feature.definition().percent;
            if selection.only.is_empty() {
                plan.rng(feature.name()).percent(percent)
            } else {
                percent == 100 || selection.only.contains(feature)
            }
        };
        let mut candidates: Vec<Feature> = Feature::iter().filter(is_selected).collect();
        // Shuffle, so that either of two mutually exclusive features can win.
        candidates.sort_by_key(|feature| plan.rng(&format!("rank of {}", feature.name())).below(u64::MAX));
        for candidate in candidates {
            let needed = with_prerequisites(candidate);
            if needed
                .iter()
                .all(|feature| plan.accepts(*feature) && !selection.without.contains(feature))
            {
                plan.features.extend(needed);
            }
        }
        plan
    }

    fn accepts(&self, feature: Feature) -> bool {
        let definition = feature.definition();
        (definition.fits)(self.shape)
            && !definition.excludes.iter().any(|other| self.has(*other))
            && !self.definitions().any(|other| other.excludes.contains(&feature))
    }

    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// Returns a random stream that depends only on the seed and `purpose`.
    pub fn rng(&self, purpose: &str) -> Rng {
        Rng::new(self.seed, &format!("plan: {purpose}"))
    }

    /// Returns the definitions of the enabled features.
    pub fn definitions(&self) -> impl Iterator<Item = Definition> {
        self.features.iter().map(|feature| feature.definition())
    }

    /// Returns the number of unused machines in each region.
    pub fn spare_nodes(&self) -> u64 {
        self.definitions()
            .map(|feature| feature.spare_nodes)
            .max()
            .unwrap_or(0)
    }

    /// Returns the parameters of the run.
    pub fn params(&self) -> RunParams {
        let rng = self.rng("parameters");
        let spare_regions = self
            .definitions()
            .map(|feature| feature.spare_regions)
            .max()
            .unwrap_or(0);
        let mut params = RunParams {
            swarm: Some(self.clone()),
            regions: self.shape.regions + spare_regions,
            joining_regions: spare_regions,
            nodes: self.shape.nodes,
            partitions: *rng.pick(&[2, 2, 4]),
            lanes: rng.between(1, 2),
            delay_ms: (10, rng.between(10, 80)),
            loss_permille: *rng.pick(&[0, 0, 10]),
            raft_entries_retained: *rng.pick(&[4, 32, limits::RAFT_ENTRIES_RETAINED]),
            faults: Faults::default(),
            duration: Duration::from_secs(rng.between(10, 25)),
            ..RunParams::draw(self.seed)
        };
        for definition in self.definitions() {
            (definition.params)(self, &mut params);
        }
        params
    }
}

/// Formats the command-line options that select the plan.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_default = |feature: &Feature| feature.definition().percent == 100;
        let enabled: Vec<&str> = self.features.iter().map(|feature| feature.name()).collect();
        write!(f, "--swarm --shape {} --only {}", self.shape, enabled.join(","))?;
        for feature in Feature::iter().filter(is_default) {
            if !self.has(feature) && self.accepts(feature) {
                write!(f, " --without {}", feature.name())?;
            }
        }
        Ok(())
    }
}

/// Picks one of the shapes that suit the largest number of `features`.
fn draw_shape(seed: u64, features: &[Feature]) -> Shape {
    let needed: Vec<Feature> = features.iter().copied().flat_map(with_prerequisites).collect();
    let suited = |shape: Shape| {
        needed
            .iter()
            .filter(|feature| (feature.definition().fits)(shape))
            .count()
    };
    let best = SHAPES.into_iter().map(|(shape, _)| suited(shape)).max();
    let shapes: Vec<Shape> = SHAPES
        .into_iter()
        .filter(|(shape, _)| Some(suited(*shape)) == best)
        .flat_map(|(shape, weight)| std::iter::repeat_n(shape, weight))
        .collect();
    *Rng::new(seed, "shape").pick(&shapes)
}

fn with_prerequisites(feature: Feature) -> Vec<Feature> {
    let direct = feature.definition().requires.iter().copied();
    direct.flat_map(with_prerequisites).chain([feature]).collect()
}
