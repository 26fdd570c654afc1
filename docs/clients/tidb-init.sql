-- Tells TiDB which functions tinykv's stores cannot evaluate. TiDB then evaluates them itself.
-- Without this script, a statement that pushes one of them down fails with error 1105.
--
-- Pass it at the first start of a cluster's first TiDB server:
--
--   tidb-server --store=tikv --path=127.0.0.1:2379 --initialize-sql-file=tidb-init.sql
--
-- You can also run it later, and again after an upgrade of tinykv. Other TiDB servers that are
-- already running then need ADMIN RELOAD EXPR_PUSHDOWN_BLACKLIST.
--
-- A name is a function, or a function and one of its signatures.

DELETE FROM mysql.expr_pushdown_blacklist WHERE reason = 'not supported by tinykv';

-- The store type must be 'tikv' alone. If a row named every store type, TiDB would also stop using
-- the function to narrow the key ranges of a scan.
INSERT INTO mysql.expr_pushdown_blacklist (name, store_type, reason)
SELECT name, 'tikv', 'not supported by tinykv' FROM (
  -- Casts and character set conversions
  SELECT 'cast' AS name UNION SELECT 'from_binary' UNION SELECT 'to_binary'
  -- Logic, bits and control flow
  UNION SELECT 'bitand' UNION SELECT 'bitneg' UNION SELECT 'bitor' UNION SELECT 'bitxor'
  UNION SELECT 'case' UNION SELECT 'coalesce' UNION SELECT 'isfalse' UNION SELECT 'istrue'
  UNION SELECT 'istrue_with_null' UNION SELECT 'leftshift' UNION SELECT 'nulleq'
  UNION SELECT 'rightshift' UNION SELECT 'xor'
  -- Mathematics
  UNION SELECT 'abs' UNION SELECT 'acos' UNION SELECT 'asin' UNION SELECT 'atan'
  UNION SELECT 'atan2' UNION SELECT 'ceil' UNION SELECT 'ceiling' UNION SELECT 'conv'
  UNION SELECT 'cos' UNION SELECT 'cot' UNION SELECT 'crc32' UNION SELECT 'degrees'
  UNION SELECT 'exp' UNION SELECT 'floor' UNION SELECT 'intdiv' UNION SELECT 'ln'
  UNION SELECT 'log' UNION SELECT 'log10' UNION SELECT 'log2' UNION SELECT 'mod' UNION SELECT 'pi'
  UNION SELECT 'pow' UNION SELECT 'power' UNION SELECT 'radians' UNION SELECT 'rand'
  UNION SELECT 'round' UNION SELECT 'sign' UNION SELECT 'sin' UNION SELECT 'sqrt'
  -- Strings
  UNION SELECT 'ascii' UNION SELECT 'bit_length' UNION SELECT 'char_length' UNION SELECT 'concat'
  UNION SELECT 'concat_ws' UNION SELECT 'elt' UNION SELECT 'field' UNION SELECT 'hex'
  UNION SELECT 'like' UNION SELECT 'lower' UNION SELECT 'ltrim' UNION SELECT 'mid'
  UNION SELECT 'regexp' UNION SELECT 'regexp_instr' UNION SELECT 'regexp_like'
  UNION SELECT 'regexp_replace' UNION SELECT 'regexp_substr' UNION SELECT 'replace'
  UNION SELECT 'reverse' UNION SELECT 'right' UNION SELECT 'rtrim' UNION SELECT 'space'
  UNION SELECT 'substr' UNION SELECT 'substring' UNION SELECT 'upper'
  -- Dates and times
  UNION SELECT 'adddate' UNION SELECT 'date' UNION SELECT 'date_add' UNION SELECT 'date_format'
  UNION SELECT 'date_sub' UNION SELECT 'datediff' UNION SELECT 'dayofmonth'
  UNION SELECT 'dayofweek' UNION SELECT 'dayofyear' UNION SELECT 'from_days'
  UNION SELECT 'from_unixtime' UNION SELECT 'hour' UNION SELECT 'makedate' UNION SELECT 'maketime'
  UNION SELECT 'microsecond' UNION SELECT 'minute' UNION SELECT 'month' UNION SELECT 'monthname'
  UNION SELECT 'period_add' UNION SELECT 'period_diff' UNION SELECT 'second'
  UNION SELECT 'subdate' UNION SELECT 'sysdate' UNION SELECT 'time_to_sec'
  UNION SELECT 'timestampdiff' UNION SELECT 'unix_timestamp' UNION SELECT 'week'
  UNION SELECT 'weekofyear' UNION SELECT 'year'
  -- JSON
  UNION SELECT 'json_array' UNION SELECT 'json_array_append' UNION SELECT 'json_contains'
  UNION SELECT 'json_extract' UNION SELECT 'json_insert' UNION SELECT 'json_length'
  UNION SELECT 'json_memberof' UNION SELECT 'json_merge' UNION SELECT 'json_merge_patch'
  UNION SELECT 'json_object' UNION SELECT 'json_remove' UNION SELECT 'json_replace'
  UNION SELECT 'json_set' UNION SELECT 'json_type' UNION SELECT 'json_unquote'
  UNION SELECT 'json_valid'
  -- Vectors
  UNION SELECT 'vec_as_text' UNION SELECT 'vec_cosine_distance' UNION SELECT 'vec_dims'
  UNION SELECT 'vec_l1_distance' UNION SELECT 'vec_l2_distance' UNION SELECT 'vec_l2_norm'
  UNION SELECT 'vec_negative_inner_product'
  -- Hashes, compression and UUIDs
  UNION SELECT 'md5' UNION SELECT 'sha1' UNION SELECT 'uncompressed_length' UNION SELECT 'uuid'
  UNION SELECT 'uuid_timestamp' UNION SELECT 'uuid_version'
  -- Comparisons of types other than integers, floats and strings
  UNION SELECT 'lt.ltdecimal' UNION SELECT 'lt.lttime' UNION SELECT 'lt.ltduration'
  UNION SELECT 'lt.ltjson' UNION SELECT 'lt.ltvectorfloat32' UNION SELECT 'le.ledecimal'
  UNION SELECT 'le.letime' UNION SELECT 'le.leduration' UNION SELECT 'le.lejson'
  UNION SELECT 'le.levectorfloat32' UNION SELECT 'gt.gtdecimal' UNION SELECT 'gt.gttime'
  UNION SELECT 'gt.gtduration' UNION SELECT 'gt.gtjson' UNION SELECT 'gt.gtvectorfloat32'
  UNION SELECT 'ge.gedecimal' UNION SELECT 'ge.getime' UNION SELECT 'ge.geduration'
  UNION SELECT 'ge.gejson' UNION SELECT 'ge.gevectorfloat32' UNION SELECT 'eq.eqdecimal'
  UNION SELECT 'eq.eqtime' UNION SELECT 'eq.eqduration' UNION SELECT 'eq.eqjson'
  UNION SELECT 'eq.eqvectorfloat32' UNION SELECT 'ne.nedecimal' UNION SELECT 'ne.netime'
  UNION SELECT 'ne.neduration' UNION SELECT 'ne.nejson' UNION SELECT 'ne.nevectorfloat32'
  UNION SELECT 'in.indecimal' UNION SELECT 'in.intime' UNION SELECT 'in.induration'
  UNION SELECT 'in.injson'
  -- Other functions of those types
  UNION SELECT 'if.ifdecimal' UNION SELECT 'if.iftime' UNION SELECT 'if.ifduration'
  UNION SELECT 'if.ifjson' UNION SELECT 'if.ifvectorfloat32' UNION SELECT 'ifnull.ifnulldecimal'
  UNION SELECT 'ifnull.ifnulltime' UNION SELECT 'ifnull.ifnullduration'
  UNION SELECT 'ifnull.ifnulljson' UNION SELECT 'ifnull.ifnullvectorfloat32'
  UNION SELECT 'isnull.decimalisnull' UNION SELECT 'isnull.timeisnull'
  UNION SELECT 'isnull.durationisnull' UNION SELECT 'isnull.jsonisnull'
  UNION SELECT 'isnull.vectorfloat32isnull' UNION SELECT 'not.unarynotdecimal'
  UNION SELECT 'not.unarynotjson'
  -- Decimal and vector arithmetic. TiDB uses the signature of + for every vector operator
  UNION SELECT 'div.dividedecimal' UNION SELECT 'minus.minusdecimal'
  UNION SELECT 'minus.minusvectorfloat32' UNION SELECT 'minus.plusvectorfloat32'
  UNION SELECT 'mul.multiplydecimal' UNION SELECT 'mul.multiplyvectorfloat32'
  UNION SELECT 'mul.plusvectorfloat32' UNION SELECT 'plus.plusdecimal'
  UNION SELECT 'plus.plusvectorfloat32' UNION SELECT 'unaryminus.unaryminusdecimal'
) AS unsupported;

ADMIN RELOAD EXPR_PUSHDOWN_BLACKLIST;
