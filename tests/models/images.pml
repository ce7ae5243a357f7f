/* Voting on one request or snapshot part in a cell with several images, as one server sees it.
 *
 * It follows core/voting/image_rule.py. Every assignment of images to domains is tried. Any domain may vote at any
 * time, also after the result is stable, and a silent one may be suspected. Departures are in voting.pml. Images on
 * trial in a roll-out are left out.
 *
 * Invariant: No correct domain is blamed. A wrong result is stable only if at most f domains run another image than
 *   the defective one, and all of them were suspected and silent. Once all have voted, the correct result is stable if
 *   T correct domains run two images.
 * Bounds: F is f; the cell has 2F+2 domains on up to three images. With DEFECT=1, all domains on image 0 cast the same
 *   wrong vote. At most LIARS other domains cast it too.
 * Covers: S11
 *
 * Holds (quick): F=1 DEFECT=1 LIARS=0
 * Holds (quick): F=1 DEFECT=0 LIARS=1
 * Holds (large): F=2 DEFECT=1 LIARS=0
 * Holds (large): F=2 DEFECT=0 LIARS=2
 * Fails (quick): F=1 DEFECT=1 LIARS=0 WITHOUT_TIE -- S11: the two domains of one image outvote a correct one
 * Fails (long): F=1 DEFECT=1 LIARS=0 WITHOUT_WAITING -- S11: one image decides before the other has voted
 * Fails (long): F=1 DEFECT=1 LIARS=0 WITHOUT_PROOF -- S11: a late, correct vote is blamed on the word of one image
 * Fails (long): F=1 DEFECT=1 LIARS=0 WITHOUT_ONE_FAULT -- S11: three images do not mask a defect in two domains
 * Fails (long): F=2 DEFECT=1 LIARS=1 -- Limit: a liar on another image confirms the defect
 */

#define DOMAINS (2 * F + 2)
#define T (F + 1)
#define CORRECT 1
#define WRONG 2
#define BIT(d) (1 << image[d])
#define SEVERAL(mask) (((mask) & ((mask) - 1)) != 0)

byte image[DOMAINS], vote[DOMAINS];   /* vote 0: none has arrived */
bool is_suspected[DOMAINS];
byte stable, liar_count;
byte d, result, votes_for, against, mask, others, contradicting, silent, unsuspected, largest, group[3];

/* `mask` has the images that vote for `result`. The other counters are about the domains on the remaining images. */
inline tally() {
  for (d : 0 .. DOMAINS - 1) {
    if
    :: vote[d] == result -> votes_for++; mask = mask | BIT(d)
    :: vote[d] && vote[d] != result -> against++
    :: else
    fi
  }
  for (d : 0 .. DOMAINS - 1) {
    if
    :: !(mask & BIT(d)) && vote[d] ->
       others++; contradicting++; group[image[d]]++;
       largest = (group[image[d]] > largest -> group[image[d]] : largest)
    :: !(mask & BIT(d)) && !vote[d] -> others++; silent++; unsuspected = unsuspected + !is_suspected[d]
    :: else
    fi
  }
}

#ifdef WITHOUT_TIE
#define IS_TIE false
#else
#define IS_TIE (contradicting > 0)
#endif
#ifdef WITHOUT_WAITING
#define WAITS false
#else
#define WAITS (unsuspected > 0 || (silent > 0 && others > F))
#endif
#ifdef WITHOUT_ONE_FAULT
#define FAULTS against
#else
#define FAULTS (largest > 0 -> against + 1 - largest : against)
#endif
#ifdef WITHOUT_PROOF
#define BLAMED against
#else
#define BLAMED (SEVERAL(mask) -> against : against - contradicting)
#endif

inline count(which) {
  result = which;
  tally();
  if
  :: !stable && votes_for >= T && FAULTS <= F && (SEVERAL(mask) || !(WAITS || IS_TIE)) ->
     stable = result;
     printf("result %d is stable with %d votes for and %d against\n", result, votes_for, against);
     assert(result == CORRECT || (mask == 1 && others <= F && silent == others && unsuspected == 0))
  :: else
  fi;
  assert(!(result == WRONG && stable == WRONG && BLAMED > 0));
  assert(!(result == CORRECT && votes_for + against == DOMAINS && votes_for >= T && SEVERAL(mask)) || stable == CORRECT);
  votes_for = 0; against = 0; mask = 0; others = 0; contradicting = 0; silent = 0; unsuspected = 0; largest = 0;
  group[0] = 0; group[1] = 0; group[2] = 0; result = 0; d = 0
}

active proctype cell() {
  /* Domains are interchangeable, so ascending assignments cover all. */
  atomic {
    for (d : 1 .. DOMAINS - 1) {
      if
      :: image[d] = image[d - 1]
      :: image[d - 1] < 2 -> image[d] = image[d - 1] + 1
      fi;
      printf("domain %d runs image %d\n", d, image[d])
    }
  }
  do
  :: atomic {
       select(d : 0 .. DOMAINS - 1);
       if
       :: !vote[d] ->
          vote[d] = (DEFECT && image[d] == 0 -> WRONG : CORRECT); is_suspected[d] = false;
          printf("domain %d votes %d\n", d, vote[d])
       :: !vote[d] && liar_count < LIARS ->
          liar_count++; vote[d] = WRONG; is_suspected[d] = false; printf("domain %d lies\n", d)
       :: !vote[d] -> is_suspected[d] = true; printf("domain %d is suspected\n", d)
       :: else
       fi;
       d_step { count(WRONG); count(CORRECT) }
     }
  od
}
