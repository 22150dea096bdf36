<Envelope>
<AppHdr xmlns="urn:iso:std:iso:20022:tech:xsd:head.001.001.02"><BizMsgIdr>1</BizMsgIdr><PssblDplct>false</PssblDplct></AppHdr>
<Document xmlns="urn:iso:std:iso:20022:tech:xsd:sese.023.001.11" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance">
  <SctiesSttlmTxInstr>
    <TxId>OURS-1</TxId>
    <SttlmTpAndAddtlParams><SctiesMvmntTp>DELI</SctiesMvmntTp><Pmt>APMT</Pmt><CmonId>TRADE-4711</CmonId></SttlmTpAndAddtlParams>
    <Lnkgs><PrcgPos><Cd>INFO</Cd></PrcgPos><Ref><SctiesSttlmTxId>OURS-0</SctiesSttlmTxId></Ref></Lnkgs>
    <TradDtls>
      <TradId>EXEC-1</TradId>
      <PlcOfTrad><MktTpAndId><Id><MktIdrCd>XETR</MktIdrCd></Id><Tp><Cd>EXCH</Cd></Tp></MktTpAndId></PlcOfTrad>
      <TradDt><Dt><DtTm>2025-11-13T09:30:00+01:00</DtTm></Dt></TradDt>
      <SttlmDt><Dt><Dt>2025-11-17</Dt></Dt></SttlmDt>
      <DealPric><Tp><Yldd>false</Yldd></Tp><Val><Rate>99.75</Rate></Val></DealPric>
      <NbOfDaysAcrd>92</NbOfDaysAcrd>
      <TradTxCond><Cd>CCPN</Cd></TradTxCond>
      <MtchgSts><Cd>NMAT</Cd></MtchgSts>
    </TradDtls>
    <FinInstrmId><ISIN>DE0001102580</ISIN><Desc>Federal bond</Desc></FinInstrmId>
    <FinInstrmAttrbts><DnmtnCcy>EUR</DnmtnCcy><MtrtyDt>2032-02-15</MtrtyDt></FinInstrmAttrbts>
    <QtyAndAcctDtls>
      <SttlmQty><Qty><FaceAmt>250000</FaceAmt></Qty></SttlmQty>
      <AcctOwnr><Id><AnyBIC>AAAADEFFXXX</AnyBIC></Id></AcctOwnr>
      <SfkpgAcct><Id>7001000</Id><Nm>Trading</Nm></SfkpgAcct>
      <CshAcct><Prtry>CASH-1</Prtry></CshAcct>
    </QtyAndAcctDtls>
    <SttlmParams>
      <HldInd><Ind>false</Ind></HldInd>
      <Prty><Nmrc>0004</Nmrc></Prty>
      <SctiesTxTp><Cd>TRAD</Cd></SctiesTxTp>
      <SttlmTxCond><Cd>NOMC</Cd></SttlmTxCond>
      <PrtlSttlmInd>NPAR</PrtlSttlmInd>
      <BnfclOwnrsh><Ind>true</Ind></BnfclOwnrsh>
    </SttlmParams>
    <DlvrgSttlmPties><Dpstry><Id><AnyBIC>CCCCDEFFXXX</AnyBIC></Id></Dpstry><Pty1><Id><AnyBIC>AAAADEFFXXX</AnyBIC></Id></Pty1></DlvrgSttlmPties>
    <RcvgSttlmPties>
      <Dpstry><Id><AnyBIC>CCCCDEFFXXX</AnyBIC></Id></Dpstry>
      <Pty1><Id><AnyBIC>BBBBFRPPXXX</AnyBIC></Id><SfkpgAcct><Id>7002000</Id></SfkpgAcct></Pty1>
      <Pty2><Id><NmAndAdr><Nm>A fund</Nm></NmAndAdr></Id></Pty2>
    </RcvgSttlmPties>
    <SttlmAmt><AcrdIntrstInd>true</AcrdIntrstInd><Amt Ccy="EUR">251234.56</Amt><CdtDbtInd>CRDT</CdtDbtInd></SttlmAmt>
    <OthrAmts><AcrdIntrstAmt><Amt Ccy="EUR">1859.56</Amt></AcrdIntrstAmt><TradAmt><Amt Ccy="EUR">249375.00</Amt></TradAmt></OthrAmts>
    <OthrBizPties><Brkr><Id><AnyBIC>DDDDGB2LXXX</AnyBIC></Id></Brkr></OthrBizPties>
  </SctiesSttlmTxInstr>
</Document>
</Envelope>
