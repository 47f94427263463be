<?php
// Answers nginx's `error_page`.

echo 'Please log in';
