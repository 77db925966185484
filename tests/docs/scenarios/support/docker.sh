# A copy of the Docker files of the repository, with its own image name and Compose project. The
# scenario needs the comment `# Network: host`.
# shellcheck shell=bash

# Skips the rest of the scenario if Docker is unavailable. Otherwise, changes to the copy.
use_docker() {
  docker version >/dev/null || exit 75
  if docker compose version; then
    docker-compose() { docker compose "$@"; }
  fi
  mkdir project
  tar -C "$PROJECT" --exclude deploy/secrets -c Cargo.lock deploy docker-compose.yml scripts | tar -x -C project
  cd project || exit
  sed -i 's/^partitions = .*/partitions = 8/' deploy/regions/*.toml
  export COMPOSE_PROJECT_NAME=atoll-manual-$RANDOM
  export ATOLL_IMAGE=atoll:$COMPOSE_PROJECT_NAME
  # The replacement that makes scripts/release/image package the binary under test.
  prebuilt="release/image=>release/image --binary $SCENARIO_DIR/bin/atoll --tag $ATOLL_IMAGE"
  trap remove_docker_objects EXIT
}

# Saves the logs of the containers, and removes everything that the scenario has created.
remove_docker_objects() {
  local filter=label=com.docker.compose.project=$COMPOSE_PROJECT_NAME name
  for name in $(docker ps --all --format '{{.Names}}' --filter "$filter"); do
    docker logs "$name" &>"$SCENARIO_DIR/$name.log"
  done
  docker ps --all --quiet --filter "$filter" | xargs -r docker rm --force --volumes
  docker network ls --quiet --filter "$filter" | xargs -r docker network rm
  docker volume ls --quiet --filter "$filter" | xargs -r docker volume rm
  docker images --format '{{.Repository}}:{{.Tag}}' "$ATOLL_IMAGE*" | xargs -r docker rmi
} >/dev/null
