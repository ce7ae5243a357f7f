/* The skip of a request in mode spare, while a later request is voted on.
 *
 * It follows core/faults/resolution.py, core/cell/poison.py and transitions/faults.py. The cell state is that at the end
 * of the log, and each server applies its effects later. Votes and notices may be lost or late. Domains are correct
 * but may crash, and any of them may be activated at any time. A domain answers both requests at once, which
 * lets a server answer as early as possible. Retries, cell restarts and joins are left out.
 *
 * Invariant: If request 1 is skipped, no client ever gets its reply, or a reply to request 2 that reflects it. The
 *   domains that remain have not received it, and they are at least T.
 * Bounds: f = 1, two requests, at most SKIPS attempts and CRASHES crashed domains. With LEAVES, server 1 may leave and
 *   keep running. With OPERATOR, the skips are an operator's; otherwise they are automatic.
 * Covers: L13
 *
 * Holds (quick): SKIPS=1 CRASHES=0 LEAVES=0 OPERATOR=1
 * Holds (large): SKIPS=1 CRASHES=2 LEAVES=1 OPERATOR=0
 * Holds (large): SKIPS=1 CRASHES=4 LEAVES=0 OPERATOR=1
 * Holds (large): SKIPS=2 CRASHES=0 LEAVES=1 OPERATOR=1
 * Fails (quick): SKIPS=1 CRASHES=0 LEAVES=0 OPERATOR=1 WITHOUT_LATER_CHECK -- L13: request 2 was answered before
 * Fails (long): SKIPS=1 CRASHES=0 LEAVES=0 OPERATOR=0 WITHOUT_EVERY_CONSENT -- L13: the other server has answered
 * Fails (long): SKIPS=1 CRASHES=0 LEAVES=0 OPERATOR=0 WITHOUT_FREEZE -- L13: a server answers after its consent
 * Fails (long): SKIPS=1 CRASHES=0 LEAVES=0 OPERATOR=0 WITHOUT_LATER_FREEZE -- L13: it answers request 2 after that
 * Fails (long): SKIPS=2 CRASHES=0 LEAVES=0 OPERATOR=1 WITHOUT_TOKEN -- L13: a consent counts for a later attempt
 * Fails (long): SKIPS=1 CRASHES=0 LEAVES=0 OPERATOR=0 WITHOUT_RETIREMENT -- L13: a domain keeps the skipped effect
 * Fails (long): SKIPS=1 CRASHES=2 LEAVES=0 OPERATOR=0 WITHOUT_CRASHED_VOTERS -- L13: votes of crashed domains count
 * Fails (long): SKIPS=1 CRASHES=0 LEAVES=0 OPERATOR=0 WITHOUT_ENOUGH_LEFT -- L13: fewer than T domains remain
 * Fails (long): SKIPS=1 CRASHES=0 LEAVES=1 OPERATOR=0 WITHOUT_CANCELLATION -- L13: a server leaves instead of refusing
 * Fails (long): SKIPS=1 CRASHES=0 LEAVES=1 OPERATOR=0 WITHOUT_DOUBT -- L13: a server that has left had answered
 * Fails (long): SKIPS=1 CRASHES=1 LEAVES=1 OPERATOR=1 -- Limit: an operator skips a held request after a departure
 */

/* Sets of domains are bit masks. Server s has the domains 2s and 2s+1. */
#define ALL 15
#define OF_SERVER(s) (3 << 2 * (s))
#define SIZE(m) (((m) & 1) + ((m) >> 1 & 1) + ((m) >> 2 & 1) + ((m) >> 3 & 1))

mtype = { consent_wanted, refused, skipped, left, held };
chan effects[2] = [2 * SKIPS + 2] of { mtype, byte };    /* what a server has yet to apply */
chan consents[2] = [SKIPS] of { byte, bool, byte };      /* not yet ordered: token, is open, domains that received 1 */

/* the domains */
byte received, voted, crashed;                           /* `received`: request 1 was sent to it */

/* the cell state */
byte token, attempt_count, consented, executed, present = ALL, threshold = 2;
bool is_skipped, has_left, is_held;

/* the servers */
byte counted[2] = ALL, own_threshold[2] = 2;
bool is_stable_1[2], is_stable_2[2], is_frozen[2], knows_skip[2], knows_left[2], knows_held[2];

bool is_revealed;                                        /* a client has seen the effect of request 1 */
byte s, domain, value, mask;
bool is_open;
mtype kind;

inline emit(effect, argument) {
  effects[0] ! effect, argument;
  if
  :: !has_left -> effects[1] ! effect, argument
  :: else
  fi
}

inline cancel() {
  if
  :: token -> token = 0; consented = 0; executed = 0; emit(refused, 0)
  :: else
  fi
}

inline conclude() {
#ifdef WITHOUT_EVERY_CONSENT
  if :: consented ->
#else
  if :: consented == 3 || (has_left && consented & 1) ->
#endif
     if
#ifndef WITHOUT_ENOUGH_LEFT
     :: SIZE(present & ~executed) < threshold -> printf("too few domains would remain\n"); cancel()
#endif
     :: else ->
#ifdef WITHOUT_RETIREMENT
        executed = 0;
#endif
        printf("request 1 is skipped\n");
        is_skipped = true; token = 0; present = present & ~executed;
        assert(SIZE(present) >= threshold);
        emit(skipped, executed)
     fi
  :: else
  fi
}

inline answer_consent_wanted() {
#ifdef WITHOUT_LATER_CHECK
  is_open = !is_stable_1[s];
#else
  is_open = !is_stable_1[s] && !is_stable_2[s];
#endif
#ifndef WITHOUT_DOUBT
  is_open = is_open && (!knows_left[s] || (OPERATOR && knows_held[s]));
#endif
#ifndef WITHOUT_FREEZE
  is_frozen[s] = is_open;
#endif
#ifdef WITHOUT_CRASHED_VOTERS
  mask = received & ~crashed;
#else
  mask = received & ~crashed | voted;
#endif
  printf("server %d answers attempt %d: %d\n", s, value, is_open);
  consents[s] ! value, is_open, mask & OF_SERVER(s)
}

inline apply_effect() {
  effects[s] ? kind, value;
  if
  :: kind == consent_wanted -> answer_consent_wanted()
  :: kind == refused -> is_frozen[s] = false
  :: kind == skipped -> is_frozen[s] = false; knows_skip[s] = true; counted[s] = counted[s] & ~value
  :: kind == left -> knows_left[s] = true; counted[s] = counted[s] & OF_SERVER(0); own_threshold[s] = value
  :: kind == held -> knows_held[s] = true
  fi
}

inline order_consent() {
  consents[s] ? value, is_open, mask;
  if
#ifdef WITHOUT_TOKEN
  :: token && !(s == 1 && has_left) ->
#else
  :: value == token && !(s == 1 && has_left) ->
#endif
     if
     :: is_open -> consented = consented | 1 << s; executed = executed | mask; conclude()
     :: else -> cancel()
     fi
  :: else
  fi
}

inline order_departure() {
  printf("server 1 leaves; T is %d\n", threshold);
  has_left = true; present = present & OF_SERVER(0);
  emit(left, threshold);
#ifdef WITHOUT_CANCELLATION
  conclude()
#else
  cancel()
#endif
}

inline order_crash() {
  printf("domain %d crashes\n", domain);
  crashed = crashed | 1 << domain; present = present & ~(1 << domain);
  if
  :: !is_held && !is_skipped && SIZE(crashed & received) > 1 - has_left -> is_held = true; emit(held, 0)
  :: true                             /* two crashes on one server may count once */
  fi
}

#define HAS(m) ((m) >> domain & 1)
#define RUNS (!HAS(crashed) && HAS(counted[s]))
#define HAS_VOTES (SIZE(voted & counted[s]) >= own_threshold[s])
#ifdef WITHOUT_LATER_FREEZE
#define MAY_DECIDE_2 (!is_stable_2[s])
#else
#define MAY_DECIDE_2 (!is_stable_2[s] && !is_frozen[s])
#endif

active proctype cell() {
  do
  :: atomic {
       select(domain : 0 .. 3);
       s = domain / 2;
       if
       :: RUNS && !HAS(received) && !is_frozen[s] && !knows_skip[s] && !knows_held[s] ->
          received = received | 1 << domain; printf("domain %d receives request 1\n", domain)
       :: RUNS && HAS(received) && !HAS(voted) -> voted = voted | 1 << domain; printf("domain %d votes\n", domain)
       :: !HAS(crashed) && HAS(present) && SIZE(crashed) < CRASHES -> order_crash()

       :: !is_stable_1[s] && !is_frozen[s] && !knows_skip[s] && (HAS_VOTES || is_stable_1[1 - s]) ->
          is_stable_1[s] = true; is_revealed = true; printf("server %d answers request 1\n", s)
       :: MAY_DECIDE_2 && HAS_VOTES ->
          is_stable_2[s] = true; is_revealed = true; printf("server %d answers request 2 with the effect of 1\n", s)
       :: len(effects[s]) -> apply_effect()

       :: !is_skipped && attempt_count < SKIPS && (OPERATOR || !token) ->
          cancel(); attempt_count++; token = attempt_count; printf("attempt %d begins\n", token);
          emit(consent_wanted, token)
       :: len(consents[s]) -> order_consent()
       :: LEAVES && !has_left -> select(threshold : 1 .. 2); order_departure()
       :: else
       fi;
       assert(!(is_skipped && is_revealed));
       assert(!is_skipped || !(present & received));
       s = 0; domain = 0; value = 0; mask = 0; is_open = false; kind = 0
     }
  od
}
