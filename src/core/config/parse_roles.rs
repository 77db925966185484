//! Parses the initial roles of the regions.

use std::collections::BTreeMap;

use toml::Spanned;

use super::error::{ConfigError, FieldError};
use super::raw::RawRegion;
use super::source::Source;
use super::types::RegionConfig;
use crate::model::cluster::region_list::RoleError;
use crate::model::cluster::{RegionList, Secondary, TAKEOVER_AFTER_MS};
use crate::model::ids::RegionId;

impl Source<'_> {
    /// Returns the settings of the secondaries. `regions` must be the parsed form of `raw`.
    pub(super) fn secondaries(
        &self,
        raw: &[Spanned<RawRegion>],
        regions: &[RegionConfig],
    ) -> Result<BTreeMap<RegionId, Secondary>, ConfigError> {
        let mut secondaries = BTreeMap::new();
        for (raw, region) in raw.iter().zip(regions) {
            secondaries.extend(
                self.secondary(raw.get_ref())?
                    .map(|settings| (region.id, settings)),
            );
        }
        let list = RegionList::provisional(regions.iter().map(|region| (region.id, Vec::new())));
        let Err(error) = list.with_secondaries(secondaries.clone()) else {
            return Ok(secondaries);
        };
        let (field, value) = match error {
            RoleError::Chain { region, .. } | RoleError::UnknownPrimary { region, .. } => {
                let index = regions.iter().position(|found| found.id == region);
                ("region.primary", &raw[index.unwrap_or(0)].get_ref().primary)
            }
            RoleError::NoPrimary | RoleError::LastPrimary(_) => ("region.role", &raw[0].get_ref().role),
        };
        let span = value.as_ref().map_or(0..0, Spanned::span);
        Err(self.field_error(field, span, FieldError::Schema(error.to_string())))
    }

    fn secondary(&self, raw: &RawRegion) -> Result<Option<Secondary>, ConfigError> {
        let invalid =
            |span, reason: &str| self.field_error("region.role", span, FieldError::Schema(reason.to_owned()));
        let primary = raw.primary.as_ref();
        let delay = raw.takeover_after_ms.as_ref();
        let Some(role) = raw.role.as_ref().filter(|role| role.get_ref() != "primary") else {
            let reason = "primary and takeover_after_ms apply only to a secondary: add role = \"secondary\"";
            let misplaced = primary.map(Spanned::span).or(delay.map(Spanned::span));
            return misplaced.map_or(Ok(None), |span| Err(invalid(span, reason)));
        };
        if role.get_ref() != "secondary" {
            return Err(invalid(
                role.span(),
                "the role is not valid: use \"primary\" or \"secondary\"",
            ));
        }
        let delay_ms = self.number("region.takeover_after_ms", delay, TAKEOVER_AFTER_MS, 0)?;
        Ok(Some(Secondary {
            primary: self.optional("region.primary", primary)?,
            takeover_after_ms: delay.is_some().then_some(delay_ms),
        }))
    }
}

#[cfg(test)]
mod tests {
    use crate::config::ClusterConfig;

    #[test]
    fn invalid_roles_are_rejected() {
        let region = |id, options| {
            format!(
                "[[region]]\nid = '{id}'\n{options}\nnode = [{{ id = '{id}', http = '{id}:1', quic = '{id}:2' }}]\n"
            )
        };
        for (eu, us, expected) in [
            ("role = 'secondary'", "role = 'secondary'", "every active region"),
            (
                "role = 'secondary'\nprimary = 'us'",
                "role = 'secondary'\nprimary = 'eu'",
                "cycles",
            ),
            ("", "role = 'secondary'\nprimary = 'ap'", "not in this cluster"),
            (
                "",
                "role = 'secondary'\ntakeover_after_ms = 0",
                "takeover_after_ms",
            ),
            ("", "takeover_after_ms = 5000", "only to a secondary"),
            ("", "role = 'standby'", "role is not valid"),
        ] {
            let text = format!("cluster = 'test'\n{}{}", region("eu", eu), region("us", us));
            let error = ClusterConfig::parse("regions.toml", &text)
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
