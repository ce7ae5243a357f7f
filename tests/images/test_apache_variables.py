"""Apache gives a CGI program only the variables that its configuration names."""

import re
from contextlib import closing

from exec_wrapper.adapters.shim import Shim
from images.services.schema import Apache, ServiceDescription
from images.services.web_presets import web_tier

KEPT_BY_THE_SHIM = {"LD_PRELOAD", "SPARE_SHIM_PAGE", "GLIBC_TUNABLES"}


def test_a_cgi_program_gets_every_variable_that_makes_replicas_agree(tmp_path):
    text = web_tier(ServiceDescription("shop", apache=Apache())).files["/etc/spare/apache.conf"]
    with closing(Shim(tmp_path / "shim.so", tmp_path)) as shim:
        needed = shim.preloaded({}).keys() - KEPT_BY_THE_SHIM
    assert [needed - set(names.split()) for names in re.findall("PassEnv (.*)", text)] == [set(), set()]
