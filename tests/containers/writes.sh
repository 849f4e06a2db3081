# Sourced after sandbox.sh: runs steps while a client writes, and checks after each that no acknowledged write is lost.
#
# The script defines `client ARGUMENT...`, which runs `sinew` against the store under test. The writer keeps the
# functions and variables with which it started. The file `acknowledged` lists the keys that must exist, and `writes`
# has the time and the exit code of each attempt of the current step.

WRITES_PER_STEP_MAX=10000

# A script that writes through another program replaces these three.
put_key() { client put "$1" "$1" --dial-timeout=2s --command-timeout=2s; }
delete_key() { client del "$1"; }
stored_keys() { client get --prefix load/ --print-value-only; }

# Each attempt has a new key, so a write with an unknown outcome is neither repeated nor expected.
write_once() {
  local key=load/$EPOCHREALTIME
  put_key "$key" >/dev/null && echo "$key" >>acknowledged
}

write() {
  local result
  for _ in $(seq $WRITES_PER_STEP_MAX); do
    [ -f writing ] || break
    write_once
    result=$?
    echo "$EPOCHREALTIME $result"
    sleep 0.1
  done >>writes 2>>write-errors.log
}

start_writes() {
  touch writing acknowledged
  write &
  writer=$!
}

# Returns when the last write has ended. A step may call this, and then `start_writes` with other endpoints.
stop_writes() {
  rm -f writing
  [ -z "$writer" ] || wait "$writer"
  writer=
}

nothing_lost() {
  sort acknowledged >expected && [ -s expected ] || return
  within 30 read_keys || return
  ! sort found | comm -23 expected - | sed 's/^/lost: /' | grep .
}
read_keys() { stored_keys >found; }

verified() { "$@" && within 60 write_once && sleep 1 && stop_writes && nothing_lost; }

# step COMMAND...: fails if the command does, if the store then accepts no write, or if a write is lost. The printed
# pause includes the writer's interval and the start of its client.
step() {
  local result started=$EPOCHREALTIME
  : >writes
  start_writes
  check "$*" verified "$@"
  result=$?
  stop_writes
  awk -v last="$started" '$1 - last > gap {gap = $1 - last} $2 {failed++; next} {ok++; last = $1}
    END {printf "       %d writes, %d failed, longest pause %.1f s\n", ok, failed, gap}' writes
  return $result
}

# run_steps FUNCTION...: ends the script after the last step, or after the first that fails.
run_steps() {
  local each
  for each; do step "$each" || break; done
  verdict
}

# A step in which the check itself must notice a missing key.
planted_loss() {
  local key
  key=$(head -n 1 acknowledged)
  delete_key "$key" && ! nothing_lost >planted && grep -Fx "lost: $key" planted && put_key "$key"
}
