//! Checks that the engines of placements match their definitions.

use atoll_core::model::cluster::MemberState;

use crate::world::World;

/// Checks that no placement has a change in progress, and that every member runs its engine.
pub fn check_settled(world: &World) -> Result<(), String> {
    for (site, handles) in world.members_serving()? {
        let engines = world.placement_engines(site);
        for placement in handles.peers.list().placements() {
            let engine = engines.iter().find(|engine| engine.id == placement.id);
            let is_changing = placement
                .members
                .iter()
                .any(|member| member.state != MemberState::Active);
            if is_changing || engine.map(|engine| engine.copy) != placement.copy_in(&site.region) {
                let list = engine.map(|engine| engine.handles.peers.list().to_string());
                return Err(format!(
                    "{site} has {placement:?}, but the list of its engine is {list:?}"
                ));
            }
        }
    }
    Ok(())
}
