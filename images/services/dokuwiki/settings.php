<?php
$conf['title'] = 'DokuWiki in a cell';
// No update checks or name lookups.
$conf['updatecheck'] = 0;
$conf['dnslookups'] = 0;
// Only an administrator creates accounts.
$conf['disableactions'] = 'register';
$conf['mailfrom'] = getenv('MAIL_FROM');
$conf['htmlmail'] = 0;
