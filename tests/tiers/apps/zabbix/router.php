<?php
// Serves the API of Debian's Zabbix in PHP's built-in server, on the database at ZABBIX_DATABASE_PORT.

// Debian's build always reads /etc/zabbix/zabbix.conf.php, which a test must not change.
$class = file_get_contents('/usr/share/zabbix/include/classes/core/CConfigFile.php');
eval('?>' . str_replace('/etc/zabbix', __DIR__, $class));

chdir('/usr/share/zabbix');
require 'api_jsonrpc.php';
