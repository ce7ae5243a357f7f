/* The chain of epochs of pbft and rebft, as in agreement/pbft/epochs.py, and in verdict.py and
 * membership_plan.py of replica_manager/admin/byzantine/.
 *
 * An intruder holds one host at a time, copies every key on its disk, and keeps them for ever. It leaves when the
 * operator reinstalls that host. A follower, that is a proxy or a joining server, may know only any earlier epoch, and
 * judges by signatures alone, because the intruder can withhold every handover. The operator's commands reach the
 * present hosts, so they also count hosts. Agreement within an epoch is assumed: a change takes effect in one step, or
 * never. The model leaves out weights, added and removed servers, the keys of clients, and progress.
 *
 * The intruder is "hasty" once it has taken a host that still had a replaced key, or has taken one before a rise of f
 * was complete.
 *
 * Invariant: Every epoch that a follower or a command enters was ordered by the operator, and a command believes
 *   nothing that only the intruder says. Unless the intruder is hasty, a follower neither leaves the real chain nor
 *   takes a reply from the intruder alone.
 * Bounds: Four servers; EPOCHS epochs; f begins at F, which is 0 or 1, and can rise to 1; any number of intrusions.
 * Covers: K1, K2, K3
 * Holds (quick): EPOCHS=3 F=0
 * Holds (large): EPOCHS=5 F=0
 * Holds (large): EPOCHS=4 F=1
 * Fails (quick): EPOCHS=4 F=1 WITHOUT_ORDER -- K1: three stolen keys certify a membership of the intruder's
 * Fails (long): EPOCHS=4 F=1 WITHOUT_BINDING -- K1: the intruder attaches a real order to its own membership
 * Fails (quick): EPOCHS=4 F=1 WITHOUT_RENEWAL -- K2: two repaired intrusions yield f + 1 keys of the first epoch
 * Fails (long): EPOCHS=4 F=0 WITHOUT_FINAL_RENEWAL -- K2: one key is f + 1 in the epoch before f has risen
 * Fails (long): EPOCHS=4 F=1 WITHOUT_ERASURE -- K2: a later intrusion finds the replaced keys
 * Fails (long): EPOCHS=4 F=1 WITHOUT_COUNT -- K3: one host shows a command a forged handover of release 0.2.0
 * Fails (long): EPOCHS=4 F=0 WITHOUT_FILE -- K3: one host hides the rise of f from an outdated key directory
 * Fails (long): EPOCHS=4 F=0 WITHOUT_MEMORY -- K3: one host hides the rise of f from an outdated cell file
 * Fails (long): EPOCHS=4 F=0 ALL_OUTDATED -- Limit: the cell file and the key directory are both outdated
 * Fails (long): EPOCHS=4 F=1 HASTY_REPLY -- Limit: a hasty intruder answers a follower that knows only an earlier epoch
 * Fails (long): EPOCHS=4 F=1 HASTY_FORK -- Limit: a hasty intruder certifies an order that has never taken effect
 */

#define SERVERS 4
#define NOBODY SERVERS
#define F_OF(e) (e >= risen -> 1 : 0)
#define QUORUM(e) ((SERVERS + F_OF(e)) / 2 + 1)
/* A key is a bit: that of the epoch for which it was created. */
#define KEY(e, s) keys[(e) * SERVERS + (s)]
#define HAS(e, s) ((stolen[s] & KEY(e, s)) != 0)
#define LOOT(e) (HAS(e, 0) + HAS(e, 1) + HAS(e, 2) + HAS(e, 3))
#define IS_CLEAN(s) (erased_in[s] == epoch)
#define LIARS (host != NOBODY)
#define MAX(a, b) (a > b -> a : b)

byte epoch;
byte risen = (F -> 0 : EPOCHS); /* the first epoch with f = 1 */
byte keys[EPOCHS * SERVERS];
byte disk[SERVERS], stolen[SERVERS];
byte erased_in[SERVERS]; /* the newest epoch that each server has entered */
byte host = NOBODY;
byte abandoned; /* the epochs in which the operator has signed an order that has not taken effect */
bool is_rising; /* f has risen, and the command has not renewed the keys yet */
bool is_hasty;

/* Each server that is to get a new key creates it on its host, and the next epoch begins. */
inline change(is_renewed) {
  epoch++;
  for (s : 0 .. SERVERS - 1) {
    KEY(epoch, s) = (is_renewed -> 1 << epoch : KEY(epoch - 1, s));
    disk[s] = disk[s] | KEY(epoch, s)
  }
}

inline attack_follower(known) {
#if defined(WITHOUT_ORDER)
  assert(LOOT(known) < QUORUM(known));
#elif defined(WITHOUT_BINDING)
  assert(LOOT(known) < QUORUM(known) || known == epoch);
#endif
  /* An order names its epoch and its membership, so the intruder can reuse only one that was given in this epoch. */
  if
  :: LOOT(known) >= QUORUM(known) && (abandoned >> known & 1) ->
    printf("a follower in epoch %d takes the abandoned order\n", known);
#ifdef HASTY_FORK
    assert(false)
#else
    assert(is_hasty)
#endif
  :: else
  fi;
  if
  :: LOOT(known) > F_OF(known) ->
    printf("a follower in epoch %d takes a reply from the intruder\n", known);
#ifdef HASTY_REPLY
    assert(false)
#else
    assert(is_hasty)
#endif
  :: else
  fi
}

/* `known` is the newest epoch in the key directory. The correct hosts do not answer. */
inline attack_command(known, file_f) {
#if defined(WITHOUT_FILE)
  needed = F_OF(known) + 1;
#elif defined(WITHOUT_MEMORY)
  needed = MAX(file_f, F_OF(0)) + 1;
#else
  needed = MAX(file_f, F_OF(known)) + 1;
#endif
  if
  :: LIARS >= needed ->
    printf("a command with epoch %d and f = %d in its file takes the intruder's word\n", known, file_f); assert(false)
#ifdef WITHOUT_COUNT
  :: LIARS && LOOT(known) >= QUORUM(known) ->
    printf("a command in epoch %d takes a forged handover\n", known); assert(false)
#endif
  :: else
  fi
}

active proctype cell() {
  byte s, e, needed;
  atomic { for (s : 0 .. SERVERS - 1) { KEY(0, s) = 1; disk[s] = 1 }; s = 0 }
end:
  do
  :: atomic {
    select(s : 0 .. SERVERS - 1);
    if
    :: host == NOBODY && F_OF(epoch) ->
      printf("the intruder takes s%d\n", s);
      host = s;
      is_hasty = is_hasty || is_rising || !IS_CLEAN(s)
    :: s != host && !IS_CLEAN(s) ->
      printf("s%d enters epoch %d\n", s, epoch);
#ifndef WITHOUT_ERASURE
      disk[s] = KEY(epoch, s);
#endif
      erased_in[s] = epoch
    :: s == host && epoch < EPOCHS - 1 ->
      printf("the operator reinstalls s%d, and refreshes its key\n", s);
      disk[host] = 0;
#ifdef WITHOUT_RENEWAL
      change(s == host);
#else
      change(true);
#endif
      erased_in[host] = epoch; host = NOBODY; is_rising = false
    :: s == 0 && epoch < EPOCHS - 1 -> printf("the operator adds a client\n"); change(false)
    :: s == 0 && epoch < EPOCHS - 1 && !F_OF(epoch) ->
      printf("the operator raises f\n");
      change(false); risen = epoch;
#ifndef WITHOUT_FINAL_RENEWAL
      is_rising = true
#endif
    :: s == 0 && epoch < EPOCHS - 1 && is_rising -> printf("all keys are renewed\n"); change(true); is_rising = false
    :: s == 0 && !abandoned -> printf("an order is signed, but lost\n"); abandoned = 1 << epoch
    fi;
    if
    :: LIARS -> stolen[host] = stolen[host] | disk[host]
    :: else
    fi;
    for (e : 0 .. epoch) {
      attack_follower(e);
      attack_command(e, F_OF(epoch)); /* another machine has made the later changes */
#ifdef ALL_OUTDATED
      attack_command(e, F);
#endif
    }
    attack_command(epoch, F); /* the cell file is an old copy */
    s = 0; e = 0; needed = 0
  }
  od
}
